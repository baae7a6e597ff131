# PPO of GPT-2 toward positive film reviews, with a pretrained sentiment classifier as the reward.
# Hardware: one GPU with 12 GB (estimated). Prompts are the first 8 tokens of each line of a .txt file of reviews.
# Run:      rlhf ppo conf=imdb_sentiment model.path=lvwerra/gpt2-imdb data.path=data/imdb/rlhf run_dir=runs/imdb_ppo
# Override: rlhf ppo conf=imdb_sentiment model.path=gpt2 data.path=data/imdb/rlhf 'reward.sources=[{type: classifier, path: runs/imdb_rm, label: positive}]'
data:
  prompt_tokens: 8
  max_prompt_length: 8
  validation_split_percentage: 2
generation:
  max_new_tokens: 24
  length_sampler: [8, 24]
reward:
  sources:
    # The logit of the label minus that of the other one: unlike the log-probability, it does not saturate.
    - {type: classifier, path: siebert/sentiment-roberta-large-english, label: POSITIVE, measure: margin}
  clip: 5.0
optim:
  lr: 1.4e-5
ppo:
  num_iterations: 200
  rollout_batch_size: 128
  num_mini_batches: 1
  ppo_epochs: 4
  kl_coef: 0.2
  critic_lr: ${optim.lr}
  critic: policy
train:
  micro_batch_size: 16
  eval_every: 20
  save_every: 50
