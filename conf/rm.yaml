# Default config groups of `rlhf rm`, and the examples in its help. Option defaults are in the schema.
#
#   rlhf rm model.path=runs/sft data.path=pairs.jsonl run_dir=runs/rm
#   rlhf rm conf=hh_rlhf_llama_7b model.path=runs/hh_sft_7b data.path=data/hh_rlhf/rm run_dir=runs/hh_rm_7b
#   rlhf rm conf=shakespeare_sentiment model.path=runs/plays data.path=sentiment.jsonl run_dir=runs/mood
#   rlhf rm -m model.path=runs/sft data.path=pairs.jsonl lora=r16 optim.lr=1e-5,3e-5,1e-4
defaults:
  - model: pretrained
  - lora: none
  - data: auto
  - optim: auto
  - deepspeed: auto
  - launch: auto
