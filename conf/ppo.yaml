# Default config groups of `rlhf ppo`, and the examples in its help. Option defaults are in the schema.
#
#   rlhf ppo model.path=runs/sft data.path=prompts.jsonl 'reward.sources=[{path: runs/rm}]'
#   rlhf ppo conf=hh_rlhf_llama_7b model.path=runs/hh_sft_7b 'reward.sources=[{path: runs/hh_rm_7b}]'
#   rlhf ppo conf=shakespeare_happy model.path=runs/plays data.path=plays.txt 'reward.sources=[{type: classifier, path: runs/mood, label: happy}]'
#   rlhf ppo -m model.path=runs/sft data.path=prompts.jsonl 'reward.sources=[{path: runs/rm}]' ppo.kl_coef=0.01,0.05
defaults:
  - method: ppo
  - lora: none
  - generation: sample
  - reward: sum
  - optim: ppo
  - deepspeed: auto
  - launch: auto
