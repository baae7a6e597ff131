#!/usr/bin/env bash
# GRPO with verifiable rewards on a real chat model: SmolLM2-135M-Instruct is trained to give the sum of two numbers
# within 16 tokens, then compared with the base model. A CPU is enough (docs/guides/grpo.md). Run it again to resume.
#
#   scripts/smollm2.sh                                        the model comes from the Hugging Face Hub (270 MB)
#   scripts/smollm2.sh /models/SmolLM2-360M-Instruct          or any other chat model, by directory or Hub id
#   RUNS=runs/dapo scripts/smollm2.sh HuggingFaceTB/SmolLM2-135M-Instruct method=dapo
#
# Arguments after the model override the training.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
source scripts/setup.sh
setup
MODEL="${1:-HuggingFaceTB/SmolLM2-135M-Instruct}"
RUNS="${RUNS:-runs/smollm2}"
source scripts/chain.sh

mkdir -p "$RUNS"
python - "$RUNS" << 'EOF'
import json, random, sys

sums = [(a, b) for a in range(2, 51) for b in range(2, 51)]
random.Random(0).shuffle(sums)
for name, rows in {"sums": sums[:1500], "held_out": sums[-100:]}.items():
    with open(f"{sys.argv[1]}/{name}.jsonl", "w") as file:
        for a, b in rows:
            print(json.dumps({"prompt": f"What is {a} + {b}?", "reference": str(a + b)}), file=file)
EOF

run rlhf grpo conf=sums_smollm2 model.path="$MODEL" data.path="$RUNS/sums.jsonl" run_dir="$RUNS/grpo" "${@:2}"
run rlhf evaluate "evaluate.policies=['$MODEL', '$RUNS/grpo']" data.path="$RUNS/held_out.jsonl" \
    evaluate.samples_per_prompt=4 generation.max_new_tokens=16 'reward.sources=[{type: math}]' run_dir="$RUNS/evaluation"
run rlhf report "$RUNS" out="$RUNS/report.html"

echo
echo "Report: $RUNS/report.html"
echo "Chat:   rlhf chat $MODEL $RUNS/grpo"
