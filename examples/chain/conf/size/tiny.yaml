# @package _global_
# A few seconds of training in each stage, to try the chain.
# The other options that depend on size are in shared/toy.yaml. The data and the reward are only in ../chain.yaml.
defaults:
  - shared/toy
  - _self_

vars:
  runs: runs/${hydra:runtime.choices.size} # the name of this file

stages:
  sft:
    model:
      arch: {hidden_size: 64, num_layers: 1, num_heads: 2}
    data: {limit: 2000}
    train: {max_steps: 80, global_batch_size: 8} # enough to learn to end a response
  rm:
    data: {limit: 160, validation_split_percentage: 0} # too few pairs to measure an accuracy
    train: {max_steps: 20, global_batch_size: 32}
  ppo:
    ppo: {num_iterations: 2, rollout_batch_size: 32, num_mini_batches: 4, ppo_epochs: 3}
  raft:
    raft: {num_iterations: 2, batch_size: 32, top_fraction: 0.25, epochs: 3}
    train: {global_batch_size: 8}
