# Full-parameter reward model from a few hundred to a few thousand HH pairs.
# Hardware: any; the batch fits a CPU with a small model, or one GPU of 40 GB (estimated) with a 1B model.
# Run:      rlhf rm conf=hh_pairs model.path=runs/hh_sft data.path=pairs.jsonl run_dir=runs/hh_rm
# Override: rlhf rm conf=hh_pairs model.path=gpt2 data.path=pairs.jsonl optim.lr=2e-5 lora=r16
defaults:
  - data: hh
data:
  max_length: 512
  validation_split_percentage: 15
  split_by: row
rm:
  head: random
  result: last # unless early stopping is on
  calibrate: false
optim:
  lr: 1.0e-4
  weight_decay: 0.01
train:
  epochs: 2
  global_batch_size: 16
  micro_batch_size: 8
  eval_every: 15
  save_every: 15
  early_stopping:
    patience: 3
