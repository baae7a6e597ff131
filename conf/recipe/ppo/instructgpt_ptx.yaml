# InstructGPT's PPO-ptx (arXiv 2203.02155): PPO with a pretraining loss and an EMA of the weights.
# Hardware: 8 x 80 GB (estimated) for a 1.3B policy with a 6B reward model; any for small models.
# Run:      rlhf ppo conf=instructgpt_ptx model.path=runs/sft data.path=prompts.jsonl ppo.ptx.data.path=text.jsonl 'reward.sources=[{path: runs/rm}]'
# Override: rlhf ppo conf=instructgpt_ptx ... 'reward.sources=[{path: runs/rm}]' ppo.ptx.data.path=text.jsonl ppo.ptx.coef=1.0
defaults:
  - deepspeed: zero3
data:
  max_prompt_length: 512
  validation_split_percentage: 2
generation:
  max_new_tokens: 256
reward:
  normalize: false # the paper shifts the rewards, but does not scale them
optim:
  lr: 9.0e-6 # the paper's rate for the critic, here also for the policy
  betas: [0.9, 0.95]
  schedule: constant
  warmup_ratio: 0.02 # the first 10 iterations
ppo:
  num_iterations: 500
  rollout_batch_size: 512
  num_mini_batches: 8
  ppo_epochs: 1
  kl_coef: 0.02
  critic_lr: ${optim.lr}
  clip_range: 0.2
  importance_cap: null # the paper does not correct for the generation engine
  missing_eos: none
  critic: reward
  ema: 0.992
  ptx:
    coef: 27.8
    batch_size: 512
train:
  micro_batch_size: 4
  eval_every: 50
  save_every: 50
