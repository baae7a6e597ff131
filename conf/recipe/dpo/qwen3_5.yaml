# DPO of Qwen3.5-4B with LoRA on UltraFeedback pairs; it can continue the adapter of `rlhf sft conf=qwen3_5`.
# Hardware: one GPU with 24 GB (estimated).
# Run:      rlhf dpo conf=qwen3_5 model.path=Qwen/Qwen3.5-4B data.path=HuggingFaceH4/ultrafeedback_binarized data.split=train_prefs run_dir=runs/qwen3_5_dpo
# Override: rlhf dpo conf=qwen3_5 ... model.path=runs/qwen3_5_sft dpo.beta=0.05
defaults:
  - lora: r16
model:
  gradient_checkpointing: true
data:
  max_length: 2048
  validation_split_percentage: 1
train:
  epochs: 1
  global_batch_size: 64
  micro_batch_size: 1
  eval_every: 100
  save_every: 100
