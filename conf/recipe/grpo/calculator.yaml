# Calculator example: multi-turn GRPO with a tool, after `rlhf sft conf=calculator`.
# Hardware: any; sized for a CPU.
# Run:      rlhf grpo conf=calculator model.path=runs/calculator_sft data.path=data/calculator/train.jsonl run_dir=runs/calculator_grpo
# Override: rlhf grpo conf=calculator ... ppo.num_iterations=20
defaults:
  - lora: r16
data:
  template: chatml_tools
environment:
  tools: [{function: rlhf_cli.environment.calculator.calculate}]
  max_turns: 2
generation:
  max_new_tokens: 96
reward:
  sources: [{type: math}]
ppo:
  num_iterations: 6
  rollout_batch_size: 32
train:
  save_every: 2
