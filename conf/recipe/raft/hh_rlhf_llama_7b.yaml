# RAFT of LLaMA-7B on HH-RLHF with the best of 8 responses, after LMFlow's example (arXiv 2304.06767).
# Hardware: 8 x 40 GB (estimated), full fine-tuning with ZeRO-3. The reward model is a merged `rlhf rm` run.
# Run:      rlhf raft conf=hh_rlhf_llama_7b model.path=runs/hh_sft_7b data.path=data/hh_rlhf/rm 'reward.sources=[{path: runs/hh_rm_7b_merged}]'
# Override: rlhf raft conf=hh_rlhf_llama_7b ... 'reward.sources=[{path: runs/hh_rm_7b}]' lora=r16 deepspeed=zero2 raft.sharing=hydra
defaults:
  - reward: hh
  - optim: raft
  - deepspeed: zero3
  - launch: gpus8
model:
  dtype: bf16
  gradient_checkpointing: true
data:
  template: hh
  max_prompt_length: 256
  validation_split_percentage: 2
generation:
  max_new_tokens: 128 # LMFlow samples each limit between output_min_length and this; a response may end earlier
  temperature: 0.85
  stop: ["###Human"]
  refill: false
optim:
  lr: 2.0e-5
raft:
  num_iterations: 20
  batch_size: 1024
  top_fraction: 0.125
  strategy: local
  kl_coef: 0.0
  epochs: 4
  train_eos: always
  missing_eos: none
  frozen: offload # 3 GiB of CPU memory per rank, which triples the generation batch on 40 GB
train:
  global_batch_size: 64
  micro_batch_size: 4
  keep_checkpoints: 1
eval:
  num_prompts: 256
  temperature: 0.3 # LMFlow's example evaluates at a low temperature
