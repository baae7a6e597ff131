#!/usr/bin/env bash
# Measure the Shakespeare pipeline (scripts/README.md): PPO and RAFT with two seeds, on unseen openings.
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

policies="'$RUNS/sft'"
for seed in 1 2; do
    RL_SEED=$seed "$benchmarks/../shakespeare.sh" "$@"
    for name in $ALIGN; do policies+=", '$RUNS/${name}_$seed'"; done
    if [[ -z "${PRETRAINED:-}" ]]; then # this model reaches the published score only with a weaker KL penalty
        weak="$RUNS/ppo_weak_penalty_$seed"
        ALIGN=ppo RL_SEED=$seed PPO_ARGS="${PPO_ARGS:-} ppo.kl_coef=0.01 run_dir='$weak'" "$benchmarks/../shakespeare.sh" "$@"
        policies+=", '$weak'"
    fi
done

# These lines are in the last 3% of Tiny Shakespeare. Every stage holds out at least the last 5%, and RL evaluates on
# the first lines of those. Eight words keep an opening of eight tokens within its line.
awk 'NF >= 8' "$PLAYS" | tail -n 256 > "$RUNS/openings.txt"
sources="{name: happy, type: classifier, path: '$RUNS/mood', label: happy, measure: probability}"
sources+=", {name: judge, type: classifier, path: $JUDGE, label: POSITIVE, measure: probability, weight: 0}"
sources+=", {name: loss, type: function, path: '$benchmarks/harness/fluency.py', function: response_loss, weight: 0}"
run rlhf evaluate "evaluate.policies=[$policies]" "reward.sources=[$sources]" data.path="$RUNS/openings.txt" \
    data.prompt_tokens=8 generation.max_new_tokens=32 run_dir="$RUNS/test"
