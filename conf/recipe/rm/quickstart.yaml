# A LoRA reward model on the bundled preference pairs: the second stage of `rlhf quickstart`.
# Hardware: any; two CPU cores are enough.
# Run:      rlhf rm conf=quickstart model.path=runs/quickstart/sft run_dir=runs/quickstart/rm
# Override: rlhf rm conf=quickstart model.path=runs/quickstart/sft run_dir=runs/quickstart/rm_full lora=none
defaults:
  - data: hh
  - lora: r16
lora:
  dropout: 0.1
data:
  path: data/quickstart/pairs.jsonl
  validation_split_percentage: 15 # pairs for prompts that SFT has not seen
  split_by: row
  max_length: 256
rm:
  head: random
  result: last
  calibrate: false
optim:
  lr: 2.0e-3
  weight_decay: 0.1
train:
  epochs: 4
  global_batch_size: 16
  micro_batch_size: 16
  eval_every: 99
  save_every: 198
launch: # one process even on several GPUs, since the batches are small
  launcher: local
  num_processes: 1
