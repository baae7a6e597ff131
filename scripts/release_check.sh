#!/usr/bin/env bash
# The checks before a release that are too slow for CI. Every selected part runs, and a skipped test is a failure.
#
#   scripts/release_check.sh                 all parts
#   scripts/release_check.sh exhaustive      long scenarios, and the variants of tests that CI runs on a few
#   scripts/release_check.sh ranks           100 random runs on several ranks, each compared with one rank
#   scripts/release_check.sh cuda            scripts/test.sh --cuda
#   scripts/release_check.sh latest          all but the heavy tests, and five stages on the null device, unlocked
#   scripts/release_check.sh python3.15      the tests of scripts/test.sh on Python 3.15
#   scripts/release_check.sh vllm -k agent   the tests with real vLLM; further arguments go to pytest
#
# vLLM is installed into $RLHF_VLLM, or ~/.cache/rlhf/vllm, unless it is there already.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

parts=()
while [[ $# -gt 0 && "$1" != -* ]]; do
    [[ "$1" =~ ^(exhaustive|ranks|cuda|latest|python3\.15|vllm)$ ]] ||
        { echo "error: unknown part '$1'; allowed: exhaustive, ranks, cuda, latest, python3.15, vllm" >&2; exit 2; }
    parts+=("$1")
    shift
done
[[ ${#parts[@]} -gt 0 ]] || parts=(exhaustive ranks cuda latest python3.15 vllm)

source scripts/setup.sh
[[ "${parts[*]}" =~ ^(latest|python3\.15)$ ]] || setup test test-environments
export OMP_NUM_THREADS=1 HF_HUB_OFFLINE=1 TOKENIZERS_PARALLELISM=false
in_parallel=(python -m pytest -n "${RLHF_TEST_WORKERS:-2}" --dist loadfile --no-loadscope-reorder)

# run_tests PART COMMAND...
run_tests() {
    local results="build/release_check/$1.xml"
    "${@:2}" --junitxml="$results" || return
    grep -q '<testsuite [^>]* skipped="0"' "$results" || { echo "error: tests were skipped; see $results" >&2; return 1; }
}

check_exhaustive() {
    python -m compileall -q -j 0 rlhf_cli tests
    run_tests exhaustive "${in_parallel[@]}" -m exhaustive "$@"
}

check_ranks() {
    RLHF_TEST_DRAWS=100 run_tests ranks python -m pytest tests/end_to_end/test_any_ranks.py "$@"
}

check_cuda() {
    run_tests cuda bash scripts/test.sh --cuda "$@"
}

check_latest() {
    local status=0
    setup_latest || return
    python -m compileall -q -j 0 rlhf_cli tests
    run_tests latest "${in_parallel[@]}" -m 'not exhaustive and (core or not heavy) and not vllm' "$@" || status=$?
    run_tests latest_cuda python -m pytest tests/cuda/test_chain.py "$@" || status=$?
    return "$status"
}

check_python3.15() {
    activate_python 3.15 || return
    run_tests python3.15 bash scripts/test.sh "$@"
}

check_vllm() {
    export RLHF_VLLM="${RLHF_VLLM:-$HOME/.cache/rlhf/vllm}"
    [[ -x "$RLHF_VLLM/bin/python" ]] || rlhf install-vllm || return
    run_tests vllm python -m pytest -m vllm "$@"
}

failed=()
for part in "${parts[@]}"; do
    ("check_$part" "$@") || failed+=("$part")
done
[[ ${#failed[@]} -eq 0 ]] || { echo "FAILED: ${failed[*]}" >&2; exit 1; }
echo "passed: ${parts[*]}"
