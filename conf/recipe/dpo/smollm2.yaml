# DPO of SmolLM2-135M on preference pairs; small enough for a CPU.
# Hardware: a CPU, or a GPU with 12 GB (estimated).
# Run:      rlhf dpo conf=smollm2 model.path=HuggingFaceTB/SmolLM2-135M-Instruct data.path=pairs.jsonl run_dir=runs/smollm2_dpo
# Override: rlhf dpo conf=smollm2 ... dpo.beta=0.05 lora=r16
data:
  max_length: 512
  validation_split_percentage: 5
train:
  epochs: 1
  global_batch_size: 32
  micro_batch_size: 4
  eval_every: 50
  save_every: 50
