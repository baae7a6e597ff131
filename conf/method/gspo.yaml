# @package _global_
# GSPO (arXiv 2507.18071): one probability ratio per response; more stable with mixtures of experts and long responses.
ppo:
  advantage: grpo
  samples_per_prompt: 8
  ppo_epochs: 1
  num_mini_batches: 4
  kl_coef: 0.0
  ratio: response
  loss_average: responses
  clip_range: 3.0e-4
  clip_range_high: 4.0e-4
  importance_cap: null # the paper does not correct for the generation engine
generation:
  max_new_tokens: auto
