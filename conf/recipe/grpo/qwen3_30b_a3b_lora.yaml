# GRPO of the mixture of experts Qwen3-30B-A3B with LoRA on math problems; it masks tokens with extreme ratios.
# Hardware: 8 x 80 GB (estimated).
# Run:      rlhf grpo conf=qwen3_30b_a3b_lora model.path=Qwen/Qwen3-30B-A3B data.path=openai/gsm8k:main run_dir=runs/qwen3_moe_grpo
# Override: rlhf grpo conf=qwen3_30b_a3b_lora ... method=gspo ppo.lag=0
defaults:
  - lora: r16
  - deepspeed: zero3
  - launch: gpus8
data:
  columns: {prompt: question, reference: answer}
  system_prompt: 'Put your final answer in \boxed{}.'
  max_prompt_length: 1024
  validation_split_percentage: 2
generation:
  max_new_tokens: 8192
  engine: vllm
reward:
  sources: [{type: math}]
ppo:
  num_iterations: 200
  rollout_batch_size: 1024
  lag: 2 # later batches are generated while the longest responses finish
  # vLLM and the trainer can choose different experts for a token. These are the bounds of verl's IcePop preset.
  mask_tokens_outside: [0.5, 5.0]
  importance_cap: 5.0 # so the weight of a kept token is never truncated
train:
  eval_every: 20
eval:
  num_prompts: 128
