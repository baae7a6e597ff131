# A tiny Llama from scratch on the bundled conversations: the first stage of `rlhf quickstart`.
# Hardware: any; two CPU cores are enough.
# Run:      rlhf sft conf=quickstart run_dir=runs/quickstart/sft
# Override: rlhf sft conf=quickstart data.path=my_conversations.jsonl train.epochs=4
defaults:
  - model: small_llama
  - data: hh
model:
  arch:
    hidden_size: 128
    num_layers: 4
    num_heads: 4
  tokenizer:
    vocab_size: 768 # enough for every word of the data to be one token
data:
  path: [data/quickstart/sft.jsonl, data/quickstart/sft_held_out.jsonl]
  max_length: 96
  validation_split_percentage: 10 # exactly the second file, whose prompts are not in the first
  hold_out_per_path: false
optim:
  lr: 3.0e-3
  weight_decay: 0.1
train:
  epochs: 10
  global_batch_size: 32
  micro_batch_size: 32
  eval_every: 90
  save_every: 180
  keep_checkpoints: 1
generation:
  num_prompts: 6
  max_new_tokens: 32
  temperature: 0.7
launch: # one process even on several GPUs, since the batches are small
  launcher: local
  num_processes: 1
