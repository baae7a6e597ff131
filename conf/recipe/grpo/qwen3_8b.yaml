# Full-parameter GRPO of Qwen3-8B on math problems, with vLLM and responses of up to 8,192 tokens.
# Hardware: 8 x 80 GB (estimated).
# Run:      rlhf grpo conf=qwen3_8b model.path=Qwen/Qwen3-8B data.path=openai/gsm8k:main run_dir=runs/qwen3_8b
# Override: rlhf grpo conf=qwen3_8b ... method=dapo generation.max_new_tokens=16384
defaults:
  - deepspeed: zero2
  - launch: gpus8
model:
  gradient_checkpointing: auto
data:
  columns: {prompt: question, reference: answer}
  system_prompt: 'Put your final answer in \boxed{}.'
  max_prompt_length: 1024
  validation_split_percentage: 2
generation:
  max_new_tokens: 8192
  engine: vllm
  vllm:
    offload_trainer: true # doubles the KV cache; false is faster for short responses
reward:
  sources: [{type: math}]
optim:
  lr: 1.0e-6
ppo:
  num_iterations: 200
  rollout_batch_size: 1024
  lag: 2 # later batches are generated while the longest responses finish
  importance_cap: 2.0
train:
  eval_every: 20
eval:
  num_prompts: 128
