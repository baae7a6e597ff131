#!/usr/bin/env bash
# The five stages on real instructions, with a gold reward in place of people (see README.md here).
# It sets only LoRA and the size of each run, and needs no GPU. Run it again to resume.
#
#   examples/instructions/run.sh                                    everything, in runs/alpaca
#   PPO_ARGS='ppo.num_iterations=40' examples/instructions/run.sh   options for one stage: SFT, RM, PPO or RAFT
set -euo pipefail
example=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
source "$example/../../scripts/chain.sh"
words_of SFT RM PPO RAFT
mkdir -p "${RUNS:=runs/alpaca}"
cd "$RUNS"
gold="{name: gold, type: function, path: '$example/gold.py', function: gold}"

run rlhf download alpaca_1k
run python "$example/prepare.py" data/alpaca_1k .
run rlhf sft model.path=HuggingFaceTB/SmolLM2-135M-Instruct data.path=demos.jsonl run_dir=runs/sft \
    train.epochs=1 "${SFT_WORDS[@]}"

# The gold ranks four responses to each prompt.
run rlhf generate model.path=runs/sft data.path=label.jsonl generate.samples_per_prompt=4 run_dir=runs/responses
run rlhf score data.path=runs/responses "reward.sources=[$gold]" score.comparisons=true run_dir=runs/pairs

run rlhf rm model.path=runs/sft data.path=runs/pairs lora=r16 run_dir=runs/rm train.epochs=1 "${RM_WORDS[@]}"
run rlhf merge-lora merge.adapter=runs/rm run_dir=runs/rm_merged
policy=(model.path=runs/sft data.path=prompts.jsonl 'reward.sources=[{path: runs/rm_merged}]' lora=r16)
run rlhf raft "${policy[@]}" run_dir=runs/raft raft.num_iterations=3 raft.batch_size=24 \
    train.global_batch_size=2 "${RAFT_WORDS[@]}"
# Small passes compute less padding on a CPU, and do not change the result.
run rlhf ppo "${policy[@]}" run_dir=runs/ppo ppo.num_iterations=6 ppo.rollout_batch_size=32 \
    train.micro_batch_size=2 reward.batch_size=2 "${PPO_WORDS[@]}"
run rlhf evaluate 'evaluate.policies=[runs/sft, runs/raft, runs/ppo]' data.path=test.jsonl "reward.sources=[$gold]" \
    evaluate.samples_per_prompt=2 run_dir=runs/test
