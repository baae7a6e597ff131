#!/usr/bin/env bash
# Check and run the stages of conf/chain.yaml. Like make, a second call repeats only the stages that a change affects.
#
#   ./run.sh --dry-run                  check all stages and plan their memory, but start none
#   ./run.sh size=tiny                  another file of conf/size/
#   ./run.sh +experiment=brief          add a file of conf/experiment/
#   ./run.sh train.seed=2               an option of every stage that has it
#   ./run.sh stages.rm.optim.lr=1e-3    an option of one stage
set -euo pipefail
project=$(dirname "${BASH_SOURCE[0]}")
config=(conf="$project/conf/chain.yaml" "vars.project='${project//\'/\\\'}'")
if [[ -d "$project/data" ]]; then # a project of `rlhf init`, whose paths start at its own directory
    cd "$project"
    config=(conf=conf/chain.yaml)
fi
chain=(rlhf chain sft rm merge-lora ppo raft "${config[@]}" resume=redo "$@")
[[ "$*" == size=tiny ]] || exec "${chain[@]}"
"${chain[@]}"
printf 'size=tiny only tries the stages. To train a model that learns the task, run %q\n' "$0"
