#!/usr/bin/env bash
# `rlhf download` from a bare checkout: installs the package into .venv (or the active environment) first.
# Datasets go next to this script, unless --to names another directory.
#
#   data/download.sh --list
#   data/download.sh hh_rlhf shakespeare
set -euo pipefail
here="$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)"
source "$here/../scripts/setup.sh"
setup
exec rlhf download --to "$here" "$@"
