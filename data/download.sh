#!/usr/bin/env bash
# `rlhf download` without an installation: needs only Python 3.14. Datasets go next to this script by default.
#
#   data/download.sh --list
#   data/download.sh hh_rlhf
#   RLHF_MIRROR=https://mirror.example/rlhf data/download.sh all --to /data
set -euo pipefail
here="$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)"
for python in python3.14 python3 "$here/../.venv/bin/python" python; do
    if command -v "$python" > /dev/null && "$python" -c 'import sys; sys.exit(sys.version_info < (3, 14))'; then
        exec "$python" "$here/download.py" "$@"
    fi
done
echo "error: Python 3.14 or newer is needed, and there is none on the PATH (python3) or in $(dirname "$here")/.venv" >&2
exit 2
