"""Find out which release started a run, so that migrations never apply to a current one."""

from __future__ import annotations

import re
from pathlib import Path

from rlhf_cli import __version__
from rlhf_cli.store.manifest import read_manifest


def started_before(run_dir: Path, release: str = __version__) -> bool:
    """Whether the run was started by a release older than `release` (0.3.0 or later). Resuming does not change this."""
    started_by = read_manifest(run_dir).get("started_by")
    return started_by is not None and _numbers(started_by) < _numbers(release)


def last_started_before(run_dir: Path, release: str) -> bool:
    """Whether the run was started before `release`, and that release or a later one has never resumed it."""
    last = (read_manifest(run_dir).get("versions") or {}).get("rlhf-cli", "")
    return started_before(run_dir, release) and _numbers(last) < _numbers(release)


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)[:3]]
