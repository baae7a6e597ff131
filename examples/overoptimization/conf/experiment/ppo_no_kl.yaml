# @package _global_
# PPO without a KL penalty.
vars: {method: ppo_no_kl}
stages:
  ppo:
    ppo: {kl_coef: 0}
