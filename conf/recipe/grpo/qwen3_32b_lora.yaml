# GRPO of Qwen3-32B with LoRA on math problems; each vLLM spans four GPUs.
# Hardware: 8 x 80 GB (estimated).
# Run:      rlhf grpo conf=qwen3_32b_lora model.path=Qwen/Qwen3-32B data.path=openai/gsm8k:main run_dir=runs/qwen3_32b_lora
# Override: rlhf grpo conf=qwen3_32b_lora ... generation.vllm.tensor_parallel=8 generation.max_new_tokens=16384
defaults:
  - lora: r16
  - deepspeed: zero3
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
    tensor_parallel: 4
reward:
  sources: [{type: math}]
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
