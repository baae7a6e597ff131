# Shakespeare example: PPO toward happy lines, with a classifier's log p(happy) as the reward.
# Hardware: any; sized for a CPU and the model of `rlhf sft conf=shakespeare_bpe`.
# Run:      rlhf ppo conf=shakespeare_happy model.path=runs/plays data.path=plays.txt 'reward.sources=[{type: classifier, path: runs/mood, label: happy}]'
# Override: rlhf ppo conf=shakespeare_happy ... 'reward.sources=[{type: classifier, path: runs/mood, label: happy}]' -m optim.lr=3e-5,1e-4,3e-4
data:
  format: text_only
  prompt_tokens: 8
  max_prompt_length: 8
  validation_split_percentage: 5
generation:
  max_new_tokens: 32
optim:
  lr: 1.0e-4
ppo:
  num_iterations: 60
  rollout_batch_size: 32
  num_mini_batches: 2
  ppo_epochs: 2
  kl_coef: 0.05
  critic: policy
  alarms:
    truncated: 0.0 # continuations of a play have no natural end
train:
  micro_batch_size: 16
  eval_every: 10
