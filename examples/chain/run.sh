#!/usr/bin/env bash
# Run the stages of conf/chain.yaml. Like make, a second call repeats only the stages that a change affects.
#
#   examples/chain/run.sh size=tiny
#   examples/chain/run.sh +experiment=careful
#   examples/chain/run.sh stages.rm.optim.lr=1e-3
set -euo pipefail
for stage in sft rm merge-lora ppo raft; do
    rlhf "$stage" conf="$(dirname "${BASH_SOURCE[0]}")/conf/chain.yaml" resume=redo "$@"
done
