# Optimizer state and gradients sharded over the ranks.
name: zero2
json:
  zero_optimization:
    stage: 2
    overlap_comm: false
    contiguous_gradients: true
