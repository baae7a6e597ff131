#!/usr/bin/env bash
# Install into .venv (or the active environment) and run the checks. CI runs the first two commands.
#   scripts/test.sh           format, lint, the core tests and a real run of each stage, in about five minutes
#   scripts/test.sh --slow    the rest: types, the manual and all other tests
#   scripts/test.sh --all     both
#   scripts/test.sh --quick   format, lint and the core tests, without the runs
#   scripts/test.sh --cuda    tests/cuda: torch's CUDA build on real or null GPUs, in its own environment .venv-cuda
# Other arguments go to pytest. A selection, as in `scripts/test.sh -k resume`, searches all tests.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
source scripts/setup.sh
export OMP_NUM_THREADS=1 HF_HUB_OFFLINE=1 TOKENIZERS_PARALLELISM=false

tier=core
if [[ "${1:-}" =~ ^--(slow|all|quick|cuda)$ ]]; then
    tier="${1#--}"
    shift
else
    for argument in "$@"; do
        if [[ "$argument" =~ ^(-[qvxs]*[km]|--lf$|--last-failed$|--cov) || -e "${argument%%::*}" ]]; then
            tier=selection
        fi
    done
fi

case "$tier" in
    core | quick) setup test-core ;;
    cuda) setup_cuda ;;
    *) setup test ;;
esac
# With PYTHONDONTWRITEBYTECODE, as in many containers, each of hundreds of processes would compile the package again.
python -m compileall -q -j 0 rlhf_cli tests

lint() {
    ruff check .
    ruff format --check .
}

run_tests() {
    python -m pytest -n "${RLHF_TEST_WORKERS:-2}" --dist loadfile --no-loadscope-reorder "$@"
}

# run_listed LISTS PYTEST_ARGUMENT...   collects only the listed files, since collecting all takes a minute
run_listed() {
    local paths
    # shellcheck disable=SC2086
    paths="$(grep -h '^tests/' $1 | cut -d: -f1 | awk '!seen[$0]++')"
    # shellcheck disable=SC2086
    run_tests -m 'not exhaustive and core' $paths "${@:2}"
}

run_with_types_and_manual() {
    local status=0 mypy_pid
    # The manual as a site, which fails on a broken link or anchor.
    zensical build --strict --clean
    # Without its cache, mypy takes minutes of one core, so it runs beside the tests. Its report comes last.
    mypy_report="$(mktemp)"
    trap 'rm -f "$mypy_report"' EXIT
    mypy >"$mypy_report" 2>&1 &
    mypy_pid=$!
    run_tests "$@" || status=$?
    wait "$mypy_pid" || status=$?
    cat "$mypy_report"
    echo "not run: the tests marked 'exhaustive' (scripts/release_check.sh exhaustive)"
    return "$status"
}

[[ "$tier" =~ ^(slow|cuda)$ ]] || lint
case "$tier" in
    core)
        run_listed "tests/core_runs.txt tests/quick.txt" "$@"
        echo "not run: types, the manual and the other tests (scripts/test.sh --all)"
        ;;
    quick) run_listed tests/quick.txt "$@" ;;
    slow) run_with_types_and_manual -m 'not exhaustive and not core' "$@" ;;
    all) run_with_types_and_manual -m 'not exhaustive' "$@" ;;
    selection) run_tests -m 'not exhaustive' "$@" ;;
    cuda) run_tests -o testpaths=tests/cuda "$@" ;;
esac
