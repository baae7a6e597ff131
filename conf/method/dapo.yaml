# @package _global_
# DAPO (arXiv 2503.14476): GRPO with clip-higher and dynamic sampling, which replaces groups whose rewards are all equal.
# For its length penalty, set ppo.overlong_tokens to suit generation.max_new_tokens.
ppo:
  advantage: grpo
  samples_per_prompt: 8
  ppo_epochs: 1
  num_mini_batches: 4
  kl_coef: 0.0
  clip_range_high: 0.28
  drop_equal_groups: 4
  importance_cap: null # the paper does not correct for the generation engine
generation:
  max_new_tokens: auto
