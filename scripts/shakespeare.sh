#!/usr/bin/env bash
# The Shakespeare example: a small model from scratch on the plays, a classifier of happy and sad passages, then PPO and RAFT
# towards happy lines. Run it again to resume.
#
#   scripts/shakespeare.sh
#   SFT_CONF=shakespeare_56m scripts/shakespeare.sh train.seed=1
#   scripts/shakespeare.sh launch.num_processes=2 train.micro_batch_size=8
#   ALIGN=ppo PPO_ARGS="ppo.kl_coef=0.2 ppo.alarms.action=stop" scripts/shakespeare.sh
#
# Arguments override every stage; SFT_ARGS, RM_ARGS, RAFT_ARGS and PPO_ARGS override one stage each.
set -euo pipefail
PLAYS="${PLAYS:-data/shakespeare/tinyshakespeare.txt}"           # plain text
LABELS="${LABELS:-data/shakespeare/sentiment.jsonl}"             # labelled passages: happy, sad
SFT_CONF="${SFT_CONF:-shakespeare_bpe}"       # or shakespeare_word, shakespeare_56m
RUNS="${RUNS:-runs/shakespeare}"
ALIGN="${ALIGN:-ppo raft}"                    # ppo, raft, or both
source "$(dirname "${BASH_SOURCE[0]}")/chain.sh"
words_of SFT RM RAFT PPO
mood="type: classifier, path: '$RUNS/mood', label: happy"
# The reward is log p(happy). The probability is only logged.
happy="reward.sources=[{$mood}, {$mood, measure: probability, name: probability, weight: 0}]"

run rlhf sft conf="$SFT_CONF" data.path="$PLAYS" run_dir="$RUNS/sft" "${SFT_WORDS[@]}" "$@"
run rlhf rm conf=shakespeare_sentiment model.path="$RUNS/sft" data.path="$LABELS" run_dir="$RUNS/mood" \
    "${RM_WORDS[@]}" "$@"
if [[ " $ALIGN " == *" ppo "* ]]; then
    run rlhf ppo conf=shakespeare_happy model.path="$RUNS/sft" data.path="$PLAYS" "$happy" run_dir="$RUNS/ppo" \
        "${PPO_WORDS[@]}" "$@"
fi
if [[ " $ALIGN " == *" raft "* ]]; then
    run rlhf raft conf=shakespeare_happy model.path="$RUNS/sft" data.path="$PLAYS" "$happy" run_dir="$RUNS/raft" \
        "${RAFT_WORDS[@]}" "$@"
fi

policies="'$RUNS/sft'"
for name in $ALIGN; do policies+=", '$RUNS/$name'"; done
echo
echo "To rate 20 samples of each policy blindly (docs/guides/annotate.md):"
typed rlhf annotate "data.path=[$policies]" data.limit=20 'data.columns={score: reward/probability}' \
    annotate.mode=rate 'annotate.scales={positive: 5, makes sense: 5}' run_dir="$RUNS/judged"
