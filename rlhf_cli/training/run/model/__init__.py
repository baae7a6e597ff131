"""The model that a run starts from, and how the result is saved. Start at prepare.py."""
