#!/usr/bin/env bash
# The five stages of RLHF on people's ratings of film reviews (docs/guides/reviews.md). It needs no GPU.
# Run it again to resume; a change repeats only the stages that it affects.
#
#   examples/reviews/run.sh                                   one seed, in runs/reviews
#   SEEDS=0,1,2 examples/reviews/run.sh                       the mean over three seeds
#   examples/reviews/run.sh stages.ppo.ppo.num_iterations=30  an option of conf/chain.yaml
#
# RUNS is the directory, and READER the language model that measures fluency. The limit in judge.py suits the default.
set -euo pipefail
example=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
source "$example/../../scripts/chain.sh"
RUNS=${RUNS:-runs/reviews}
READER=${READER:-HuggingFaceTB/SmolLM2-135M}
IFS=, read -ra seeds <<< "${SEEDS:-0}"

run rlhf download sentences --to "$RUNS/data"
run python "$example/prepare.py" "$RUNS/data/sentences/rated/film.jsonl" "$RUNS/data"
for seed in "${seeds[@]}"; do
    run rlhf chain sft rm merge-lora ppo grpo raft generate score evaluate \
        "conf=$example/conf/chain.yaml" resume=redo \
        "vars.example='${example//\'/\\\'}'" "vars.root='${RUNS//\'/\\\'}'" "vars.seed=$seed" \
        "vars.reader='${READER//\'/\\\'}'" "$@"
done
[[ " $* " == *" --dry-run "* ]] || run python "$example/results.py" "$RUNS" --seeds "${seeds[@]}" --reader "$READER"
