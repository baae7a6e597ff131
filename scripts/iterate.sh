#!/usr/bin/env bash
# Iterated RLHF. In each round the latest policy generates responses, they are ranked, a reward model is trained on all
# comparisons so far, and PPO trains the next policy with it. At the end all policies are evaluated on the same held-out
# prompts. Run it again to resume; a larger ROUNDS adds rounds.
#
#   scripts/iterate.sh                        after the quickstart; its scripted preference ranks
#   LABELLER=people NUM_PROMPTS=50 COMPARISONS=data/quickstart/pairs.jsonl RUNS=runs/mine scripts/iterate.sh
#                                             you rank, in the browser
#   POLICY=runs/hh_rlhf_llama_7b/sft CONF=hh_rlhf_llama_7b PROMPTS=prompts.jsonl HELD_OUT=held_out.jsonl MAX_TOKENS=128 \
#       COMPARISONS=data/hh_rlhf/rm LABELLER=people ANNOTATE_ARGS="annotate.raters=[rater1,rater2]" RUNS=runs/hh scripts/iterate.sh
#
# Arguments override every training stage, and resume=... every stage; RM_ARGS, PPO_ARGS and ANNOTATE_ARGS one each.
set -euo pipefail
POLICY="${POLICY:-runs/quickstart/sft}"                         # where every round starts
PROMPTS="${PROMPTS:-data/quickstart/prompts.jsonl}"
HELD_OUT="${HELD_OUT:-data/quickstart/prompts_held_out.jsonl}"  # prompts for the evaluation
CONF="${CONF:-quickstart}"                                      # recipe of rm and ppo
COMPARISONS="${COMPARISONS:-}"                                  # pairs or rankings that you already have
truth="{type: function, path: data/quickstart/generate.py, function: true_scores, name: true_preference}"
LABELLER="${LABELLER:-$truth}"                                  # people, or any reward source
ROUNDS="${ROUNDS:-2}"
NUM_PROMPTS="${NUM_PROMPTS:-null}"                              # new prompts per round; null: all in every round
SAMPLES="${SAMPLES:-4}"                                         # responses per prompt
MAX_TOKENS="${MAX_TOKENS:-32}"                                  # per response
RUNS="${RUNS:-runs/rounds}"
source "$(dirname "${BASH_SOURCE[0]}")/chain.sh"
words_of ANNOTATE RM PPO
# That recipe is made for four times as many comparisons as the first round has.
[[ "$CONF" != quickstart ]] || RM_WORDS=(train.epochs=8 "${RM_WORDS[@]}")
resume=()
for word in "$@"; do
    if [[ "$word" == resume=* ]]; then resume=("$word"); fi
done

newest="$POLICY" policies="'$POLICY'" comparisons="${COMPARISONS:+"'$COMPARISONS'"}" sources="$LABELLER" people=0
if [[ "$LABELLER" == people ]]; then people=1 sources=""; fi
for ((round = 1; round <= ROUNDS; round++)); do
    here="$RUNS/round_$round"
    prompts=(data.path="$PROMPTS" data.limit="$NUM_PROMPTS")
    # Skip the prompts of earlier rounds. A .txt file has no rows to skip.
    if ((round > 1)) && [[ "$NUM_PROMPTS" != null && "$PROMPTS" != *.txt ]]; then
        prompts+=("data.split='[$(((round - 1) * NUM_PROMPTS)):]'")
    fi
    run rlhf generate model.path="$newest" "${prompts[@]}" generate.seed="$round" generate.samples_per_prompt="$SAMPLES" \
        generation.max_new_tokens="$MAX_TOKENS" run_dir="$here/answers" "${resume[@]}"
    if ((people)); then
        run rlhf annotate annotate.mode=rank data.path="$here/answers" run_dir="$here/labels" "${resume[@]}" \
            "${ANNOTATE_WORDS[@]}"
    else
        run rlhf score "reward.sources=[$LABELLER]" score.comparisons=true data.path="$here/answers" \
            run_dir="$here/labels" "${resume[@]}"
    fi
    # The new ones come first: what a recipe holds out is the end of the last file.
    comparisons="'$here/labels'${comparisons:+, $comparisons}"
    run rlhf rm conf="$CONF" model.path="$POLICY" "data.path=[$comparisons]" run_dir="$here/rm" "${RM_WORDS[@]}" "$@"
    run rlhf ppo conf="$CONF" model.path="$POLICY" data.path="$PROMPTS" "reward.sources=[{path: '$here/rm'}]" \
        generation.max_new_tokens="$MAX_TOKENS" run_dir="$here/ppo" "${PPO_WORDS[@]}" "$@"
    newest="$here/ppo" policies+=", '$here/ppo'"
    # The labeller is what counts, or after people the newest reward model. The others are only logged.
    sources+="${sources:+, }{path: '$here/rm', name: rm_$round, weight: $((people && round == ROUNDS))}"
done
run rlhf evaluate "evaluate.policies=[$policies]" data.path="$HELD_OUT" evaluate.samples_per_prompt=8 \
    generation.max_new_tokens="$MAX_TOKENS" "reward.sources=[$sources]" run_dir="$RUNS/evaluation" "${resume[@]}"
run rlhf report "$RUNS" out="$RUNS/report.html"
