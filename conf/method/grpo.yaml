# @package _global_
# GRPO (arXiv 2402.03300): eight responses per prompt, no critic, one epoch, and DAPO's clip-higher
# (arXiv 2503.14476). Only a learned reward gets a KL penalty, which is subtracted from the reward as in PPO.
# The paper's penalty is ppo.kl_coef=0.04 ppo.kl_in=loss ppo.kl_estimator=k3.
ppo:
  advantage: grpo
  samples_per_prompt: 8
  ppo_epochs: 1
  num_mini_batches: 4
  kl_coef: auto
  clip_range_high: 0.28
generation:
  max_new_tokens: auto
