# GRPO of Qwen3.5-4B with LoRA on GSM8K; the reward is 1 for a correct final answer.
# Hardware: one GPU with 40 GB (estimated).
# Run:      rlhf grpo conf=gsm8k_qwen3_5 model.path=Qwen/Qwen3.5-4B data.path=openai/gsm8k:main run_dir=runs/qwen3_5_gsm8k
# Override: rlhf grpo conf=gsm8k_qwen3_5 ... method=dapo generation.engine=vllm
defaults:
  - lora: r16
model:
  gradient_checkpointing: true
data:
  columns: {prompt: question, reference: answer}
  system_prompt: 'Put your final answer in \boxed{}.'
  chat_template_kwargs: {enable_thinking: false} # reasoning would need far more than max_new_tokens
  max_prompt_length: 384
  validation_split_percentage: 2
generation:
  max_new_tokens: 1024
reward:
  sources: [{type: math}]
ppo:
  num_iterations: 200
  rollout_batch_size: 256
train:
  micro_batch_size: 4
  eval_every: 20
  save_every: 20
eval:
  num_prompts: 128
