#!/usr/bin/env bash
# RLHF on real models against a learned reward model, measured by a gold reward (see README.md here).
# It needs no GPU. Run it again to resume; a change repeats only the stages that it affects.
#
#   examples/overoptimization/run.sh                      everything, in runs/overoptimization
#   TASKS=film SEEDS=0 examples/overoptimization/run.sh   one task and one seed
#   examples/overoptimization/run.sh vars.dtype=fp32      on a CPU without bf16 instructions
#
# RUNS is the directory, JOBS the number of runs at a time, and arguments go to every stage of conf/chain.yaml.
set -euo pipefail
example=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
source "$example/../../scripts/chain.sh"
RUNS=${RUNS:-runs/overoptimization}
TASKS=${TASKS:-film,editorials}
SEEDS=${SEEDS:-0,1,2}
JOBS=${JOBS:-2}
overrides=("$@")

# stage NAME WORD...   a word with commas makes it a sweep
stage() {
    local sweep=()
    [[ "$*" != *,* ]] || sweep=(-m "sweep.parallel=$JOBS")
    run rlhf "$1" "conf=$example/conf/chain.yaml" "vars.example=$example" "vars.runs=$RUNS" resume=redo \
        "${sweep[@]}" "${@:2}" "${overrides[@]}"
}

# overtrain NAME WORD...   a stage whose checkpoints are measured even if its result is unusable
overtrain() {
    stage "$@" || stage "$@" resume=keep
}

run rlhf download sentences --to "$RUNS/data"
run python "$example/prepare.py" "$RUNS/data/sentences" "$RUNS/data"

# Fine-tune, let the gold rank four responses to each prompt, and train the reward model on these rankings.
for name in sft generate score rm merge-lora; do
    stage "$name" "task=$TASKS"
done

# An LLM judge in place of the gold. It comes early, since it needs a package of its own.
if [[ ",$TASKS," == *,film,* ]]; then
    stage generate +experiment=pairs,best_of_n
    stage score +experiment=pairs,best_of_n
    run bash "$example/judge.sh" "$RUNS/film/pairs" "$RUNS/film/judge" resume=redo score.comparisons=false
fi

# Over-optimize the reward model, and measure every checkpoint on the test prompts.
overtrain ppo "task=$TASKS" +experiment=ppo_no_kl "vars.seed=$SEEDS"
stage evaluate "task=$TASKS" vars.method=ppo_no_kl "vars.seed=$SEEDS"

# The other methods, and PPO-ptx.
if [[ ",$TASKS," == *,film,* ]]; then
    overtrain ppo +experiment=ppo,ppo_ptx "vars.seed=$SEEDS"
    overtrain raft vars.method=raft "vars.seed=$SEEDS"
    overtrain dpo vars.method=dpo "vars.seed=$SEEDS"
    stage evaluate vars.method=ppo,raft,dpo "vars.seed=$SEEDS"
fi

for task in ${TASKS//,/ }; do
    run rlhf report "$RUNS/$task" "out=$RUNS/$task.html" "figures=$RUNS/figures/$task"
done
run python "$example/results.py" "$RUNS"
