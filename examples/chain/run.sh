#!/usr/bin/env bash
# Run the stages of conf/chain.yaml. Like make, a second call repeats only the stages that a change affects.
#
#   ./run.sh size=tiny                  another file of conf/size/
#   ./run.sh +experiment=brief          add a file of conf/experiment/
#   ./run.sh stages.rm.optim.lr=1e-3    an option of one stage
set -euo pipefail
project=$(dirname "${BASH_SOURCE[0]}")
if [[ -d "$project/data" ]]; then # a project of `rlhf init`, whose paths start at its own directory
    cd "$project"
    project=.
fi
for stage in sft rm merge-lora ppo raft; do
    rlhf "$stage" conf="$project/conf/chain.yaml" "vars.project='${project//\'/\\\'}'" resume=redo "$@"
done
