# PPO of LLaMA-7B on HH-RLHF; policy, critic and reward model are LoRA adapters on one frozen base.
# Hardware: 8 x 40 GB (estimated). The reward model is an unmerged `rlhf rm` LoRA run on the same model.path.
# Run:      rlhf ppo conf=hh_rlhf_llama_7b model.path=runs/hh_sft_7b data.path=data/hh_rlhf/rm 'reward.sources=[{path: runs/hh_rm_7b}]'
# Override: rlhf ppo conf=hh_rlhf_llama_7b ... 'reward.sources=[{path: runs/hh_rm_7b}]' model.gradient_checkpointing=true ppo.kl_coef=0.01
defaults:
  - lora: r16
  - generation: hh
  - reward: hh
  - deepspeed: zero2
  - launch: gpus8
model:
  dtype: bf16
data:
  template: hh
  max_prompt_length: 256
  validation_split_percentage: 2
reward:
  normalize: true
  clip: 5.0
optim:
  lr: 1.0e-5
ppo:
  sharing: hydra
  critic: reward
  num_iterations: 200
  rollout_batch_size: 1024
  num_mini_batches: 8
  ppo_epochs: 1
  kl_coef: 0.001
  critic_lr: ${optim.lr}
train:
  micro_batch_size: 4
  eval_every: 20
  save_every: 20
eval:
  temperature: 0.3 # same as `rlhf raft conf=hh_rlhf_llama_7b`, so that a report can compare them
