"""Code that the benchmarks share. The commands are in the folder above."""
