# InstructGPT's reward model (arXiv 2203.02155, C.2): rankings of 4 to 9 responses per prompt.
# Hardware: 8 x 80 GB (estimated) for the paper's 6B model; any for small models.
# Run:      rlhf rm conf=instructgpt_kwise model.path=runs/sft data.path=rankings.jsonl run_dir=runs/rm
# Override: rlhf rm conf=instructgpt_kwise model.path=runs/sft data.path=rankings.jsonl train.global_batch_size=32 rm.center_coef=0.01
defaults:
  - deepspeed: zero3
data:
  # for pairs, use conf=hh_pairs
  format: ranked
  max_length: 1024
  validation_split_percentage: 5
  split_by: row
model:
  gradient_checkpointing: true
rm:
  head: random
  result: last
  calibrate: false
optim:
  lr: 9.0e-6
  schedule: cosine
  min_lr_ratio: 0.1
train:
  # the paper reports that a second epoch overfits; its batch size counts prompts
  epochs: 1
  global_batch_size: 64
  # a ranking of 9 responses counts as 4.5 pairs
  micro_batch_size: 4
  eval_every: 100
  save_every: 100
  keep_checkpoints: 1
