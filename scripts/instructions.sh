#!/usr/bin/env bash
# Teach SmolLM2-135M-Instruct to follow verifiable constraints, by SFT on checked edits of its own drafts, and compare it
# with the base model. A CPU is enough (data/instructions/README.md). Run it again to resume.
#
#   scripts/instructions.sh                                   the model comes from the Hugging Face Hub (270 MB)
#   IFEVAL=input_data.jsonl scripts/instructions.sh           also generate responses to the benchmark's prompts
#   LLAMA_CPP=llama.cpp scripts/instructions.sh               also export to GGUF, with this checkout of llama.cpp
#   RUNS=runs/360m scripts/instructions.sh HuggingFaceTB/SmolLM2-360M-Instruct optim.lr=5e-4
#
# Arguments after the model override the training, and EXPORT_ARGS the export. Paths start at the checkout.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
source scripts/setup.sh
setup
MODEL="${1:-HuggingFaceTB/SmolLM2-135M-Instruct}"
RUNS="${RUNS:-runs/instructions}"
source scripts/chain.sh
words_of EXPORT
GREEDY=(generation.temperature=0 generation.max_new_tokens=320)

fail() {
    echo "error: $1" >&2
    exit 2
}
[[ "$MODEL" != *=* || -e "$MODEL" ]] || fail "the first argument is the model, but got $MODEL; put options after it"
[[ -z "${LLAMA_CPP:-}" || -d "$LLAMA_CPP" ]] || fail "LLAMA_CPP=$LLAMA_CPP is not a directory; see docs/guides/export.md"
if [[ -n "${IFEVAL:-}" ]]; then
    run rlhf generate model.path="$MODEL" data.path="$IFEVAL" "${GREEDY[@]}" run_dir="$RUNS/ifeval_base"
fi

run python data/instructions/prepare.py tasks "$RUNS"
run rlhf generate model.path="$MODEL" data.path="$RUNS/tasks.jsonl" generate.samples_per_prompt=2 \
    generation.temperature=0.7 generation.top_k=20 generation.max_new_tokens=104 run_dir="$RUNS/drafts"
run python data/instructions/prepare.py rows "$RUNS" "$RUNS/drafts/responses.jsonl"
run rlhf sft conf=instructions model.path="$MODEL" data.path="$RUNS/train.jsonl" run_dir="$RUNS/sft" "${@:2}"
# A finished run is never repeated, even if its model has been trained again.
for result in "$RUNS/development" "$RUNS/ifeval_sft"; do
    [[ ! -e "$result" || ! "$RUNS/sft/model" -nt "$result" ]] || fail "$result is from an earlier model; remove it"
done
run rlhf evaluate "evaluate.policies=['$MODEL', '$RUNS/sft']" data.path="$RUNS/development.jsonl" "${GREEDY[@]}" \
    'reward.sources=[{type: function, path: data/instructions/checkers.py, function: followed}]' \
    run_dir="$RUNS/development"

if [[ -n "${IFEVAL:-}" ]]; then
    run rlhf generate model.path="$RUNS/sft" data.path="$IFEVAL" "${GREEDY[@]}" run_dir="$RUNS/ifeval_sft"
fi
if [[ -n "${LLAMA_CPP:-}" ]]; then
    run rlhf export model.path="$RUNS/sft" export.llama_cpp="$LLAMA_CPP" run_dir="$RUNS/gguf" "${EXPORT_WORDS[@]}"
fi

echo
echo "Chat:  $(typed rlhf chat "$MODEL" "$RUNS/sft")"
if [[ -n "${IFEVAL:-}" ]]; then
    echo "Score: $(typed python data/instructions/ifeval.py "$RUNS/ifeval_base" "$RUNS/ifeval_sft")"
fi
