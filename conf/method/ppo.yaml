# @package _global_
# PPO with a critic: the defaults of the ppo.* options.
