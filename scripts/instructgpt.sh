#!/usr/bin/env bash
# The three steps of InstructGPT (arXiv 2203.02155): demonstrations, rankings of several responses, PPO with pretraining text.
# Run it again to resume.
#
#   MODEL=EleutherAI/pythia-1.4b DEMOS=demos.jsonl RANKINGS=rankings.jsonl PROMPTS=prompts.jsonl TEXT=text.jsonl scripts/instructgpt.sh
#   ... sbatch --nodes=2 job.sh scripts/instructgpt.sh launch=slurm
#
# job.sh is the job script of docs/topics/clusters.md.
#
# Arguments override every stage; SFT_ARGS, RM_ARGS and PPO_ARGS override one stage each.
set -euo pipefail
MODEL="${MODEL:?a model in Hugging Face layout, or a Hub id}"
DEMOS="${DEMOS:?prompts with demonstrations}"
RANKINGS="${RANKINGS:?prompts with 4 to 9 responses and their ranks}"
PROMPTS="${PROMPTS:?prompts}"
TEXT="${TEXT:?plain text like the pretraining data}"
RUNS="${RUNS:-runs/instructgpt}"
source "$(dirname "${BASH_SOURCE[0]}")/chain.sh"
words_of SFT RM PPO

# C.1: 16 epochs, far beyond the lowest loss, because the reward model's score still rises; lr of the 1.3B model.
run rlhf sft deepspeed=zero3 model.path="$MODEL" model.gradient_checkpointing=true data.path="$DEMOS" data.max_length=1024 \
    data.validation_split_percentage=5 optim.lr=9.65e-6 train.epochs=16 train.global_batch_size=32 \
    train.micro_batch_size=2 train.save_every=200 run_dir="$RUNS/sft" "${SFT_WORDS[@]}" "$@"
run rlhf rm conf=instructgpt_kwise model.path="$RUNS/sft" data.path="$RANKINGS" run_dir="$RUNS/rm" "${RM_WORDS[@]}" "$@"
run rlhf ppo conf=instructgpt_ptx model.path="$RUNS/sft" data.path="$PROMPTS" ppo.ptx.data.path="$TEXT" \
    "reward.sources=[{path: '$RUNS/rm'}]" run_dir="$RUNS/ppo" "${PPO_WORDS[@]}" "$@"
