# @package _global_
# Dr. GRPO (arXiv 2503.20783): GRPO without length normalization and without dividing by the group's standard deviation.
ppo:
  advantage: grpo
  samples_per_prompt: 8
  ppo_epochs: 1
  num_mini_batches: 4
  kl_coef: 0.0
  group_std: false
  loss_average: length
  importance_cap: null # the paper does not correct for the generation engine
generation:
  max_new_tokens: auto
