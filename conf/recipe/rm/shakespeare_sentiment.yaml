# Shakespeare example: a happy/sad classifier from a few hundred labelled passages, for use as a reward.
# Hardware: any; sized for a CPU and the model of `rlhf sft conf=shakespeare_bpe`.
# Run:      rlhf rm conf=shakespeare_sentiment model.path=runs/plays data.path=sentiment.jsonl run_dir=runs/mood
# Override: rlhf rm conf=shakespeare_sentiment model.path=runs/plays data.path=sentiment.jsonl -m optim.lr=1e-4,3e-4,1e-3
data:
  format: labelled
  max_length: 256
  overlong: truncate
  validation_split_percentage: 25
rm:
  head: random
  result: last # unless early stopping is on
  calibrate: false
  class_weights: balanced
optim:
  lr: 3.0e-4
  weight_decay: 0.1
  schedule: linear
train:
  epochs: 10
  global_batch_size: 16
  micro_batch_size: 16
  eval_every: 13
  save_every: 13
  early_stopping:
    patience: 4
