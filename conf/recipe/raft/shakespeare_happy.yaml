# Shakespeare example: RAFT on the best of 8 continuations, ranked by a classifier's log p(happy).
# Hardware: any; sized for a CPU and the model of `rlhf sft conf=shakespeare_bpe`.
# Run:      rlhf raft conf=shakespeare_happy model.path=runs/plays data.path=plays.txt 'reward.sources=[{type: classifier, path: runs/mood, label: happy}]'
# Override: rlhf raft conf=shakespeare_happy ... 'reward.sources=[{type: classifier, path: runs/mood, label: happy}]' -m raft.top_fraction=0.5,0.25,0.125
data:
  format: text_only
  prompt_tokens: 8
  max_prompt_length: 8
  validation_split_percentage: 5
generation:
  max_new_tokens: 32
optim:
  lr: 1.0e-4
raft:
  num_iterations: 12
  batch_size: 64
  top_fraction: 0.125
  kl_coef: 0.03
  alarms:
    truncated: 0.0 # continuations of a play have no natural end
train:
  global_batch_size: 16
  micro_batch_size: 16
