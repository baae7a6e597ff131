# @package _global_
# SmolLM2-135M-Instruct, for a first try with a pretrained model on a CPU.
# The data and the reward are only in ../chain.yaml.
vars:
  runs: runs/smollm2

generation:
  max_new_tokens: 32

stages:
  sft:
    model: {path: HuggingFaceTB/SmolLM2-135M-Instruct}
    train: {epochs: 1}
  ppo:
    lora: {enabled: true, r: 16, alpha: 32}
    ppo: {num_iterations: 20, rollout_batch_size: 32}
  raft:
    lora: {enabled: true, r: 16, alpha: 32}
    raft: {num_iterations: 5, batch_size: 32}
    train: {global_batch_size: 8}
