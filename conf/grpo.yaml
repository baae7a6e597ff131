# `rlhf grpo` is `rlhf ppo` with method=grpo.
#
#   rlhf grpo model.path=Qwen/Qwen3-0.6B data.path=gsm8k.jsonl 'reward.sources=[{type: math}]' lora=r16
#   rlhf grpo model.path=runs/sft data.path=prompts.jsonl 'reward.sources=[{path: runs/rm}]'
#   rlhf grpo method=dapo model.path=runs/sft data.path=prompts.jsonl 'reward.sources=[{type: function, path: my.py, function: is_correct}]'
defaults:
  - method: grpo
  - lora: none
  - generation: sample
  - reward: sum
  - optim: ppo
  - deepspeed: auto
  - launch: auto
