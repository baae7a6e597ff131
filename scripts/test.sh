#!/usr/bin/env bash
# Install into .venv (or the active environment) and run the checks of CI: format, lint, the manual, types, tests.
# Arguments go to pytest: scripts/test.sh -k resume
# With --quick as the first argument: only format, lint and the tests in tests/quick.txt, in about a minute.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
source scripts/setup.sh
setup test
export OMP_NUM_THREADS=1 HF_HUB_OFFLINE=1 TOKENIZERS_PARALLELISM=false
# With PYTHONDONTWRITEBYTECODE, as in many containers, each of hundreds of processes would compile the package again.
python -m compileall -q -j 0 rlhf_cli tests
ruff check .
ruff format --check .
pytest=(python -m pytest -n "${RLHF_TEST_WORKERS:-2}" --dist loadfile --no-loadscope-reorder)
if [[ "${1:-}" == --quick ]]; then
    mapfile -t paths < <(grep '^tests/' tests/quick.txt)
    exec "${pytest[@]}" -m 'not exhaustive and not slow and not distributed' "${paths[@]}" "${@:2}"
fi
# The manual as a site, which fails on a broken link or anchor. Its generator needs Python 3.11.
if python -c 'import sys; sys.exit(sys.version_info < (3, 11))'; then
    zensical build --strict --clean
fi
# Without its cache, mypy takes over a minute of one core, so it runs beside the tests. Its report comes last.
exec 3< <(mypy 2>&1)
mypy_pid=$!
status=0
echo "tests marked 'exhaustive' are left to: scripts/release_check.sh exhaustive"
"${pytest[@]}" -m 'not exhaustive' "$@" 3<&- || status=$?
cat <&3
wait "$mypy_pid"
exit "$status"
