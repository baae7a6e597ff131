#!/usr/bin/env bash
# `rlhf download`, with the datasets next to this script by default.
#
#   data/download.sh --list
#   data/download.sh hh_rlhf
#   RLHF_MIRROR=https://mirror.example/rlhf data/download.sh all --to /data
set -euo pipefail
here="$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)"
for python in "$here/../.venv/bin/python" python3.14 python3 python; do
    if command -v "$python" > /dev/null && "$python" -c 'import httpx2, sys; sys.exit(sys.version_info < (3, 14))' 2> /dev/null; then
        exec "$python" "$here/download.py" "$@"
    fi
done
echo "error: rlhf is not installed; run scripts/setup.sh first" >&2
exit 2
