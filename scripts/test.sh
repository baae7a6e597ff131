#!/usr/bin/env bash
# Install into .venv (or the active environment) and run the checks. CI runs the first two commands.
#   scripts/test.sh           format, lint, the manual, types, the tests without ranks, and tests/core_runs.txt
#   scripts/test.sh --slow    the remaining tests
#   scripts/test.sh --quick   format, lint and the tests in tests/quick.txt, in about a minute
#   scripts/test.sh --cuda    tests/cuda: torch's CUDA build without a GPU, in its own environment .venv-cuda
# Other arguments go to pytest. A selection, as in `scripts/test.sh -k resume`, also finds slow tests.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
source scripts/setup.sh
export OMP_NUM_THREADS=1 HF_HUB_OFFLINE=1 TOKENIZERS_PARALLELISM=false
pytest=(python -m pytest -n "${RLHF_TEST_WORKERS:-2}" --dist loadfile --no-loadscope-reorder)
if [[ "${1:-}" == --cuda ]]; then
    setup_cuda
    python -m compileall -q -j 0 rlhf_cli tests
    exec "${pytest[@]}" -o testpaths=tests/cuda "${@:2}"
fi
setup test
# With PYTHONDONTWRITEBYTECODE, as in many containers, each of hundreds of processes would compile the package again.
python -m compileall -q -j 0 rlhf_cli tests
exhaustive="not run: the tests marked 'exhaustive' (scripts/release_check.sh exhaustive)"
if [[ "${1:-}" == --slow ]]; then
    echo "$exhaustive"
    exec "${pytest[@]}" -m 'not exhaustive and slow_tier' "${@:2}"
fi
ruff check .
ruff format --check .
if [[ "${1:-}" == --quick ]]; then
    mapfile -t paths < <(grep '^tests/' tests/quick.txt)
    exec "${pytest[@]}" -m 'not exhaustive and not slow and not distributed' "${paths[@]}" "${@:2}"
fi
# The manual as a site, which fails on a broken link or anchor. Its generator needs Python 3.11.
if python -c 'import sys; sys.exit(sys.version_info < (3, 11))'; then
    zensical build --strict --clean
fi
# Without its cache, mypy takes over a minute of one core, so it runs beside the tests. Its report comes last.
mypy_report="$(mktemp)"
trap 'rm -f "$mypy_report"' EXIT
mypy >"$mypy_report" 2>&1 &
mypy_pid=$!
status=0
marks='not exhaustive and not slow_tier'
for argument in "$@"; do
    if [[ "$argument" =~ ^(-[qvxs]*[km]|--lf$|--last-failed$|--cov) || -e "${argument%%::*}" ]]; then
        marks='not exhaustive'
    fi
done
"${pytest[@]}" -m "$marks" "$@" || status=$?
wait "$mypy_pid" || status=$?
cat "$mypy_report"
if [[ "$marks" == *slow_tier ]]; then
    echo "not run: the slow tests, and those with ranks outside tests/core_runs.txt (scripts/test.sh --slow)"
fi
echo "$exhaustive"
exit "$status"
