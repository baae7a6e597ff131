#!/usr/bin/env bash
# The Shakespeare example: a small model from scratch on the plays, a classifier of happy and sad passages, then PPO and RAFT
# towards happy lines. Run it again to resume.
#
#   scripts/shakespeare.sh
#   PRETRAINED=distilbert/distilgpt2 scripts/shakespeare.sh
#   SFT_CONF=shakespeare_56m scripts/shakespeare.sh train.seed=1
#   scripts/shakespeare.sh launch.num_processes=2 train.micro_batch_size=8
#   ALIGN=ppo PPO_ARGS="ppo.kl_coef=0.2 ppo.alarms.action=stop" scripts/shakespeare.sh
#
# Arguments override every stage; SFT_ARGS, RM_ARGS, RAFT_ARGS and PPO_ARGS override one stage each.
set -euo pipefail
PLAYS="${PLAYS:-data/shakespeare/tinyshakespeare.txt}"           # plain text
LABELS="${LABELS:-data/shakespeare/sentiment.jsonl}"             # labelled passages: happy, sad
SFT_CONF="${SFT_CONF:-shakespeare_bpe}"       # or shakespeare_word, shakespeare_56m
PRETRAINED="${PRETRAINED:-}"                  # a model to fine-tune, in place of SFT_CONF
RUNS="${RUNS:-runs/shakespeare${PRETRAINED:+_pretrained}}"
ALIGN="${ALIGN:-ppo raft}"                    # ppo, raft, or both
RL_SEED="${RL_SEED:-}"                        # another seed for PPO and RAFT, in ppo_SEED and raft_SEED
source "$(dirname "${BASH_SOURCE[0]}")/chain.sh"
words_of SFT RM RAFT PPO
mood="type: classifier, path: '$RUNS/mood', label: happy"
# The reward is log p(happy). The probability is only logged.
happy="reward.sources=[{$mood}, {$mood, measure: probability, name: probability, weight: 0}]"

sft=(conf="$SFT_CONF")
classifier=(conf=shakespeare_sentiment)
ppo=(conf=shakespeare_happy)
raft=(conf=shakespeare_happy)
if [[ -n "$PRETRAINED" ]]; then # sized for distilgpt2 on a CPU
    sft=(model.path="$PRETRAINED" data.max_length=128 data.validation_split_percentage=5 optim.lr=2e-4)
    sft+=(train.max_steps=80 train.global_batch_size=8)
    classifier=(lora=r16)
    ppo+=(lora=r16 lora.alpha=128 optim.lr=4e-4 ppo.critic_lr=4e-4)
    ppo+=(ppo.num_iterations=24 ppo.ppo_epochs=1 ppo.num_mini_batches=4)
    raft+=(lora=r16 lora.alpha=128 optim.lr=4e-4 raft.num_iterations=6 raft.batch_size=32)
fi
rl=(model.path="$RUNS/sft" data.path="$PLAYS" "$happy")
seed=(${RL_SEED:+train.seed="$RL_SEED"}) # comes last, to override a seed for all stages
suffix="${RL_SEED:+_$RL_SEED}"

run rlhf sft "${sft[@]}" data.path="$PLAYS" run_dir="$RUNS/sft" "${SFT_WORDS[@]}" "$@"
run rlhf rm "${classifier[@]}" model.path="$RUNS/sft" data.path="$LABELS" run_dir="$RUNS/mood" "${RM_WORDS[@]}" "$@"
if [[ " $ALIGN " == *" ppo "* ]]; then
    run rlhf ppo "${ppo[@]}" "${rl[@]}" run_dir="$RUNS/ppo$suffix" "${PPO_WORDS[@]}" "$@" "${seed[@]}"
fi
if [[ " $ALIGN " == *" raft "* ]]; then
    run rlhf raft "${raft[@]}" "${rl[@]}" run_dir="$RUNS/raft$suffix" "${RAFT_WORDS[@]}" "$@" "${seed[@]}"
fi

policies="'$RUNS/sft'"
for name in $ALIGN; do policies+=", '$RUNS/$name$suffix'"; done
echo
echo "To rate 20 samples of each policy blindly (docs/guides/annotate.md):"
typed rlhf annotate "data.path=[$policies]" data.limit=20 'data.columns={score: reward/probability}' \
    annotate.mode=rate 'annotate.scales={positive: 5, makes sense: 5}' run_dir="$RUNS/judged$suffix"
