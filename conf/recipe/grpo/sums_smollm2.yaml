# GRPO of SmolLM2-135M with LoRA on two-number addition; small enough for a CPU.
# Hardware: a CPU, or a GPU with 8 GB (estimated).
# Run:      rlhf grpo conf=sums_smollm2 model.path=HuggingFaceTB/SmolLM2-135M-Instruct data.path=sums.jsonl run_dir=runs/smollm2_sums
# Override: rlhf grpo conf=sums_smollm2 ... ppo.num_iterations=40
defaults:
  - lora: r16
data:
  max_prompt_length: 64
  validation_split_percentage: 5
generation:
  max_new_tokens: 32
reward:
  sources: [{type: math}]
ppo:
  num_iterations: 15
  rollout_batch_size: 64
train:
  micro_batch_size: 16
  eval_every: 5
  save_every: 5
