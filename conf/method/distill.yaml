# @package _global_
# On-policy distillation (arXiv 2306.13649): each generated token is rewarded by its log-probability under the teacher,
# ppo.ref, minus that under the policy. No reward.sources are needed.
ppo:
  advantage: reinforce++
  gamma: 0.0
  whiten_advantages: never
  kl_coef: 1.0
  ppo_epochs: 1
  num_mini_batches: 4
  alarms: # there is no reward to over-optimize
    kl_budget: null
    ended_drop: 0.0
    truncated: 0.0
