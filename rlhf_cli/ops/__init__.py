"""The mathematics of training as plain functions: log-probabilities, KL, GAE, losses and fused kernels.

They use neither collectives nor the state of a run. Start at logprobs.py.
"""
