# PPO of a small policy on HH conversations, with a reward model from `rlhf rm conf=hh_pairs`.
# Hardware: any; sized for a CPU and a model of a few million parameters.
# Run:      rlhf ppo conf=hh_pairs model.path=runs/hh_sft data.path=pairs.jsonl 'reward.sources=[{path: runs/hh_rm}]'
# Override: rlhf ppo conf=hh_pairs ... 'reward.sources=[{path: runs/hh_rm}]' ppo.num_iterations=100 generation.length_sampler=[8,16]
defaults:
  - generation: hh
  - reward: hh
data:
  template: hh
  max_prompt_length: 192
  overlong: truncate
  validation_split_percentage: 10
generation:
  max_new_tokens: 32
  length_sampler: [16, 32]
reward:
  normalize: true
  clip: 5.0
optim:
  lr: 3.0e-5
ppo:
  num_iterations: 60
  rollout_batch_size: 64
  num_mini_batches: 2
  ppo_epochs: 2
  kl_coef: 0.001
train:
  micro_batch_size: 16
  eval_every: 10
  save_every: 20
