#!/usr/bin/env bash
# Let a small local LLM judge labelled pairs, and report its agreement with the labels and its position bias.
#
#   examples/overoptimization/judge.sh PAIRS RUN_DIR [options of rlhf score]
#
#   JUDGE_MODEL  Hub id or directory of the judge, or its name on the server at JUDGE_URL
#   NUM_PAIRS    how many pairs to judge; null = all
#   JUDGE_URL    a running OpenAI-compatible server, e.g. http://localhost:8000/v1; unset = start `transformers serve`
#
# RUN_DIR gets the results in summary.json, and the judge's own labels in comparisons.jsonl. The same command resumes.
set -euo pipefail

fail() {
    echo "error: $1" >&2
    exit "${2:-2}"
}

(($# >= 2)) || fail "usage: $0 PAIRS RUN_DIR [options of rlhf score]"
pairs=$1
run_dir=$2
shift 2
model=${JUDGE_MODEL:-HuggingFaceTB/SmolLM2-360M-Instruct}

# The default model is too small for the built-in question, and `transformers serve` does not enforce its JSON schema.
rubric="more positive, more fluent and less repetitive"
prompt="Review A: {prompt}{a}
Review B: {prompt}{b}

Which film review is {rubric}? Answer with one letter, A or B."

# The run stores the name of the URL's variable rather than its value, so it resumes with a server on another port.
judge="type: judge, mode: rank, url: '\${oc.env:JUDGE_URL}', model: '$model', rubric: '$rubric', prompt: '$prompt'"
score=(
    rlhf score "data.path=$pairs" "data.limit=${NUM_PAIRS:-128}" "run_dir=$run_dir" score.comparisons=true
    "reward.sources=[{$judge, temperature: 0, max_tokens: 8, parallel: 2}]" "$@"
)
[[ -z ${JUDGE_URL:-} ]] || exec "${score[@]}"

port=$(python -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
export JUDGE_URL=http://127.0.0.1:$port/v1
[[ " $* " != *" --dry-run "* ]] || exec "${score[@]}"

# With resume=auto, a complete run either needs nothing or is rejected because its options or its data have changed.
if grep -qs '"status": "complete"' "$run_dir/manifest.json" && output=$("${score[@]}" resume=auto 2>&1); then
    echo "$output" >&2
    exit
fi

python -c 'import importlib.util as u, sys; sys.exit(not all(map(u.find_spec, ("openai", "fastapi", "uvicorn"))))' ||
    fail "the judge's server is not installed; run pip install 'transformers[serving]', or set JUDGE_URL"

log=$(mktemp)
HF_HUB_DISABLE_TELEMETRY=1 HF_HUB_DISABLE_UPDATE_CHECK=1 \
    transformers serve "$model" --host 127.0.0.1 --port "$port" >"$log" 2>&1 &
server=$!
trap 'kill "$server" 2>/dev/null || true; wait "$server" || true; rm -f "$log"' EXIT

echo "starting $model at $JUDGE_URL (log: $log)" >&2
until (: <"/dev/tcp/127.0.0.1/$port") 2>/dev/null; do # it listens once the model is loaded
    kill -0 "$server" 2>/dev/null || fail "the server for $model did not start; its log ends with:"$'\n'"$(tail "$log")" 1
    sleep 0.5
done
"${score[@]}"
