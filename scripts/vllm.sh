#!/usr/bin/env bash
# `rlhf install-vllm` without an installation of rlhf: creates the Python environment for generation.engine=vllm.
#
#   scripts/vllm.sh [DIRECTORY]      default: $RLHF_VLLM, or ~/.cache/rlhf/vllm
set -euo pipefail
root="$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)"
PYTHONPATH="$root" exec python3 -m rlhf_cli.commands.install_vllm "$@"
