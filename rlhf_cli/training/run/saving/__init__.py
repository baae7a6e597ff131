"""Checkpoints, kept weights and the results of a training run."""
