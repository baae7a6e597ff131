# GPT-Neo-2.7B reward model with LoRA from HH-RLHF pairs, after LMFlow's example.
# Hardware: 1 to 8 GPUs with 24 GB (estimated). The SFT run is `rlhf sft conf=hh_rlhf_llama_7b` with model.path=EleutherAI/gpt-neo-2.7B.
# Run:      rlhf rm conf=hh_rlhf_gpt_neo_2_7b model.path=runs/hh_sft_neo_2_7b data.path=data/hh_rlhf/rm run_dir=runs/hh_rm_neo_2_7b
# Override: rlhf rm conf=hh_rlhf_gpt_neo_2_7b model.path=EleutherAI/gpt-neo-2.7B data.path=data/hh_rlhf/rm lora.r=32
defaults:
  - data: hh
  - lora: r16
  - deepspeed: zero2
model:
  dtype: bf16
  gradient_checkpointing: true
data:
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
  micro_batch_size: 4
  eval_every: 250
  save_every: 500
  keep_checkpoints: 1
