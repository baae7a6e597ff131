# Default config groups of `rlhf kto`, and the examples in its help. Option defaults are in the schema.
#
#   rlhf kto model.path=runs/sft data.path=feedback.jsonl data.validation_split_percentage=auto run_dir=runs/kto
#   rlhf kto model.path=Qwen/Qwen3-0.6B data.path=feedback.csv data.columns.label=thumbs lora=r16
defaults:
  - lora: none
  - data: auto
  - optim: dpo
  - deepspeed: auto
  - launch: auto
