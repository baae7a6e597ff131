# Full fine-tuning of Llama 3.1 8B on conversations of up to 128k tokens; each row is split over all GPUs.
# Hardware: 8 x 80 GB (estimated).
# Run:      rlhf sft conf=llama3_8b_128k model.path=meta-llama/Llama-3.1-8B-Instruct data.path=chats.jsonl run_dir=runs/llama3_128k
# Override: rlhf sft conf=llama3_8b_128k ... train.sequence_parallel=2 model.tiled_mlp=true
defaults:
  - deepspeed: zero3
  - launch: gpus8
model:
  gradient_checkpointing: auto
data:
  max_length: 131072
  packing: true
  validation_split_percentage: 1
optim:
  lr: 1.0e-5
train:
  sequence_parallel: 8
  epochs: 1
  global_batch_size: 32
  eval_every: 100
  save_every: 100
