"""The dry run and the memory plan of the stages that generate responses."""
