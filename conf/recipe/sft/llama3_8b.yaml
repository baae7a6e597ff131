# Full fine-tuning of Llama 3 8B on conversations.
# Hardware: 8 x 80 GB (estimated).
# Run:      rlhf sft conf=llama3_8b model.path=meta-llama/Meta-Llama-3-8B data.path=HuggingFaceH4/ultrachat_200k data.split=train_sft run_dir=runs/llama3_sft
# Override: rlhf sft conf=llama3_8b ... launch.num_processes=1 lora=r16 optim.lr=2e-4
defaults:
  - deepspeed: zero3
  - launch: gpus8
model:
  gradient_checkpointing: auto
data:
  template: chatml
  max_length: 4096
  packing: true
  validation_split_percentage: 1
optim:
  lr: 1.0e-5
train:
  epochs: 1
  global_batch_size: 128
  eval_every: 200
  save_every: 200
