# Full-parameter DPO of Llama 3 8B on UltraFeedback pairs, after `rlhf sft conf=llama3_8b`.
# Hardware: 8 x 80 GB (estimated).
# Run:      rlhf dpo conf=llama3_8b model.path=runs/llama3_sft data.path=HuggingFaceH4/ultrafeedback_binarized data.split=train_prefs run_dir=runs/llama3_dpo
# Override: rlhf dpo conf=llama3_8b ... launch.num_processes=1 lora=r16
defaults:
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
