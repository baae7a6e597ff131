# Default config groups of `rlhf distill`, and the examples in its help. Option defaults are in the schema.
#
#   rlhf distill model.path=Qwen/Qwen3-0.6B distill.teacher=Qwen/Qwen3-8B data.path=prompts.jsonl run_dir=runs/distill
#   rlhf distill model.path=runs/sft distill.teacher=runs/large data.path=conversations.jsonl distill.responses=data distill.divergence=forward_kl
defaults:
  - lora: none
  - generation: sample
  - optim: auto
  - deepspeed: auto
  - launch: auto
