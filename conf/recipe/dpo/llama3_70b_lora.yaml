# DPO of Llama 3 70B with LoRA on UltraFeedback pairs; policy and reference stay sharded.
# Hardware: 8 x 80 GB (estimated).
# Run:      rlhf dpo conf=llama3_70b_lora model.path=meta-llama/Llama-3.3-70B-Instruct data.path=HuggingFaceH4/ultrafeedback_binarized data.split=train_prefs run_dir=runs/llama3_70b_dpo
# Override: rlhf dpo conf=llama3_70b_lora ... data.max_length=4096
defaults:
  - lora: r16
  - deepspeed: zero3
  - launch: gpus8
model:
  gradient_checkpointing: auto
data:
  max_length: 2048
  validation_split_percentage: 1
train:
  epochs: 1
  global_batch_size: 128
  eval_every: 100
  save_every: 100
