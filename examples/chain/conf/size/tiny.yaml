# @package _global_
# One step of each stage, to try the chain.
# The other options that depend on size are in shared/toy.yaml. The data and the reward are only in ../chain.yaml.
defaults:
  - shared/toy
  - _self_

vars:
  runs: runs/${hydra:runtime.choices.size} # the name of this file

stages:
  sft:
    model:
      arch: {hidden_size: 32, num_layers: 1, num_heads: 2}
    data: {limit: 200}
    train: {max_steps: 1}
  rm:
    data: {limit: 40}
    train: {max_steps: 1}
  ppo:
    ppo: {num_iterations: 1, rollout_batch_size: 8, num_mini_batches: 1, ppo_epochs: 1}
  raft:
    raft: {num_iterations: 1, batch_size: 8, top_fraction: 0.25}
