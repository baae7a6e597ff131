#!/usr/bin/env bash
# `rlhf install-vllm` without an installation of rlhf: creates the Python environment for generation.engine=vllm.
#
#   scripts/vllm.sh [DIRECTORY]      default: $RLHF_VLLM, or ~/.cache/rlhf/vllm
set -euo pipefail
root="$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)"
source "$root/scripts/setup.sh"
python="$(find_python)"
PYTHONPATH="$root" exec "$python" -m rlhf_cli.commands.install_vllm "$@"
