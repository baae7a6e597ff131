# Default config groups of `rlhf sft`, and the examples in its help. Option defaults are in the schema.
#
#   rlhf sft model.path=Qwen/Qwen3-0.6B data.path=conversations.jsonl run_dir=runs/sft
#   rlhf sft conf=shakespeare_bpe data.path=tinyshakespeare.txt run_dir=runs/plays
#   rlhf sft conf=hh_rlhf_llama_7b model.path=/models/llama-7b data.path=data/hh_rlhf/sft optim.lr=1e-5
#   rlhf sft model.path=runs/sft data.path=mine.jsonl lora=r16 deepspeed=zero3 launch.num_processes=2
#   rlhf sft -m conf=my/own.yaml optim.lr=1e-5,3e-5
defaults:
  - model: pretrained
  - lora: none
  - data: auto
  - optim: auto
  - deepspeed: auto
  - launch: auto
