#!/usr/bin/env bash
# Measure the Shakespeare pipeline (scripts/README.md): PPO and RAFT, on unseen openings.
# It takes the variables and arguments of scripts/shakespeare.sh. Run it again to resume.
#
#   scripts/benchmarks/shakespeare.sh
#   PRETRAINED=distilbert/distilgpt2 scripts/benchmarks/shakespeare.sh
set -euo pipefail
export PLAYS="${PLAYS:-data/shakespeare/tinyshakespeare.txt}"
export RUNS="${RUNS:-runs/shakespeare${PRETRAINED:+_pretrained}}"
export ALIGN="${ALIGN:-ppo raft}"
JUDGE=distilbert/distilbert-base-uncased-finetuned-sst-2-english
benchmarks="$(dirname "${BASH_SOURCE[0]}")"
source "$benchmarks/../chain.sh"

"$benchmarks/../shakespeare.sh" "$@"
policies="'$RUNS/sft'"
for name in $ALIGN; do policies+=", '$RUNS/$name${RL_SEED:+_$RL_SEED}'"; done

# These lines are in the last 3% of Tiny Shakespeare. Every stage holds out at least the last 5%, and RL evaluates on
# the first lines of those. Eight words keep an opening of eight tokens within its line.
awk 'NF >= 8' "$PLAYS" | tail -n 256 > "$RUNS/openings.txt"
sources="{name: happy, type: classifier, path: '$RUNS/mood', label: happy, measure: probability}"
sources+=", {name: judge, type: classifier, path: $JUDGE, label: POSITIVE, measure: probability, weight: 0}"
sources+=", {name: loss, type: function, path: '$benchmarks/harness/fluency.py', function: response_loss, weight: 0}"
run rlhf evaluate "evaluate.policies=[$policies]" "reward.sources=[$sources]" data.path="$RUNS/openings.txt" \
    data.prompt_tokens=8 generation.max_new_tokens=32 run_dir="$RUNS/test"
