"""Dry runs and memory plans: everything that is decided before weights are loaded."""
