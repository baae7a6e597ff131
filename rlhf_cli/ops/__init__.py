"""The mathematics of training as plain functions: log-probabilities, KL, GAE, losses, schedules and fused kernels.

They know nothing of runs or ranks. Start at logprobs.py.
"""
