# Full-parameter DPO of Qwen3-0.6B or 1.7B on UltraFeedback pairs.
# Hardware: one GPU with 24 GB for 0.6B; 80 GB for 1.7B (estimated).
# Run:      rlhf dpo conf=qwen3 model.path=Qwen/Qwen3-0.6B data.path=HuggingFaceH4/ultrafeedback_binarized data.split=train_prefs run_dir=runs/qwen3_dpo
# Override: rlhf dpo conf=qwen3 ... model.path=Qwen/Qwen3-8B lora=r16 train.micro_batch_size=2
model:
  gradient_checkpointing: true
data:
  max_length: 2048
  validation_split_percentage: 1
train:
  epochs: 1
  global_batch_size: 128
  micro_batch_size: 2
  eval_every: 100
  save_every: 100
