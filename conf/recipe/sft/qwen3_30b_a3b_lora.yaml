# SFT of the mixture of experts Qwen3-30B-A3B with LoRA on attention and experts; the base stays sharded.
# Hardware: 8 x 80 GB (estimated).
# Run:      rlhf sft conf=qwen3_30b_a3b_lora model.path=Qwen/Qwen3-30B-A3B-Instruct-2507 data.path=HuggingFaceH4/ultrachat_200k data.split=train_sft run_dir=runs/qwen3_moe_sft
# Override: rlhf sft conf=qwen3_30b_a3b_lora ... model.gradient_checkpointing=false train.micro_batch_size=1
defaults:
  - lora: r16
  - deepspeed: zero3
  - launch: gpus8
model:
  gradient_checkpointing: auto
data:
  max_length: 4096
  validation_split_percentage: 1
optim:
  lr: 1.0e-4
train:
  epochs: 1
  global_batch_size: 128
  eval_every: 200
  save_every: 200
