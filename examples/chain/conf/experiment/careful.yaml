# @package _global_
# A stronger KL penalty. It has its own directory, and reuses the SFT model and the reward model.
# With the sizes smollm2 and gpus8 it is on the raw scale of the reward: compare it with the value that PPO has shown.
stages:
  ppo:
    run_dir: ${vars.runs}/ppo_careful
    ppo: {kl_coef: 0.5}
  evaluate:
    run_dir: ${vars.runs}/evaluation_careful
