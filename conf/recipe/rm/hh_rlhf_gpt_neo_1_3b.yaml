# GPT-Neo-1.3B reward model with LoRA from 10,000 HH-RLHF pairs, after LMFlow's example.
# Hardware: 1 to 8 GPUs with 16 GB (estimated). The SFT run is `rlhf sft conf=hh_rlhf_llama_7b` with model.path=EleutherAI/gpt-neo-1.3B.
# Run:      rlhf rm conf=hh_rlhf_gpt_neo_1_3b model.path=runs/hh_sft_neo_1_3b data.path=data/hh_rlhf/rm run_dir=runs/hh_rm_neo_1_3b
# Override: rlhf rm conf=hh_rlhf_gpt_neo_1_3b model.path=EleutherAI/gpt-neo-1.3B data.path=data/hh_rlhf/rm data.limit=null
defaults:
  - data: hh
  - lora: r16
  - deepspeed: zero2
model:
  dtype: bf16
  gradient_checkpointing: true
data:
  # 10% are held out, which leaves 10,000
  limit: 11112
  max_length: 512
  validation_split_percentage: 10
  split_by: row
rm:
  head: random
  result: last
  calibrate: false
optim:
  lr: 3.0e-5
train:
  epochs: 1
  global_batch_size: 64
  micro_batch_size: 8
  eval_every: 50
  save_every: 50
  keep_checkpoints: 1
