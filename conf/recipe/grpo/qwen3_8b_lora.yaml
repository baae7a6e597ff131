# GRPO of Qwen3-8B with LoRA on math problems, with vLLM and responses of up to 4,096 tokens.
# Hardware: 8 x 40 GB (estimated).
# Run:      rlhf grpo conf=qwen3_8b_lora model.path=Qwen/Qwen3-8B data.path=openai/gsm8k:main run_dir=runs/qwen3_8b_lora
# Override: rlhf grpo conf=qwen3_8b_lora ... generation.vllm.tensor_parallel=2 generation.max_new_tokens=8192
defaults:
  - lora: r16
  - deepspeed: zero3
  - launch: gpus8
model:
  gradient_checkpointing: true
data:
  columns: {prompt: question, reference: answer}
  system_prompt: 'Put your final answer in \boxed{}.'
  max_prompt_length: 1024
  validation_split_percentage: 2
generation:
  max_new_tokens: 4096
  engine: vllm
reward:
  sources: [{type: math}]
optim:
  lr: 1.0e-5
ppo:
  num_iterations: 200
  rollout_batch_size: 1024
  lag: 2 # later batches are generated while the longest responses finish
  importance_cap: 2.0
train:
  micro_batch_size: 2
  eval_every: 20
  save_every: 20
eval:
  num_prompts: 128
