"""The comparisons of beside_trl.py on a CPU. Each module writes the inputs of some stages, and has rlhf's settings."""
