# RAFT of the quickstart's policy against its merged reward model, on the bundled prompts.
# Hardware: any; two CPU cores are enough.
# Run:      rlhf raft conf=quickstart model.path=runs/quickstart/sft 'reward.sources=[{path: runs/quickstart/rm_merged}]'
# Override: rlhf raft conf=quickstart model.path=runs/quickstart/sft 'reward.sources=[{path: runs/quickstart/rm_merged}]' raft.strategy=top
data:
  path: data/quickstart/prompts.jsonl
  validation_split_percentage: 10 # prompts_held_out.jsonl is for the evaluation alone
generation:
  max_new_tokens: 32
  stop: ["###Human"]
reward:
  normalize: true # the ranking does not change; rewards get the same scale as in the PPO recipe
optim:
  lr: 3.0e-4
raft:
  num_iterations: 12
  batch_size: 64
  top_fraction: 0.25
train:
  global_batch_size: 32
  micro_batch_size: 16
  save_every: 6
launch: # one process even on several GPUs, since the batches are small
  launcher: local
  num_processes: 1
