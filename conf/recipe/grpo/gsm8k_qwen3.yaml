# GRPO of Qwen3-0.6B with LoRA on GSM8K; the reward is 1 for a correct final answer.
# Hardware: one GPU with 24 GB (estimated).
# Run:      rlhf grpo conf=gsm8k_qwen3 model.path=Qwen/Qwen3-0.6B data.path=openai/gsm8k:main run_dir=runs/qwen3_gsm8k
# Override: rlhf grpo conf=gsm8k_qwen3 ... method=dapo generation.engine=vllm
defaults:
  - lora: r16
data:
  columns: {prompt: question, reference: answer}
  system_prompt: 'Put your final answer in \boxed{}.'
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
