# @package _global_
# A stronger KL penalty. It has its own directory, and reuses the SFT model and the reward model.
stages:
  ppo:
    run_dir: ${vars.runs}/ppo_careful
    ppo: {kl_coef: 0.2}
