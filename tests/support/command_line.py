"""The command line as a user types it, in processes of its own."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from rlhf_cli.reporting.metrics import read_metrics
from tests.support.launch_case import until

RLHF = [sys.executable, "-m", "rlhf_cli"]


def start(stage: str, run_dir: Path, overrides: list[str]) -> subprocess.Popen[str]:
    """A front that is left running; its words go to front.log beside the run directory."""
    env = {**os.environ, "OMP_NUM_THREADS": "1"}
    log = (run_dir.parent / "front.log").open("a")
    return subprocess.Popen(
        [*RLHF, stage, *overrides, f"run_dir={run_dir}"], env=env, stdout=log, stderr=log, text=True
    )


def wait_for_step(run_dir: Path, step: int, front: subprocess.Popen[Any], shown: Path | None = None) -> None:
    """Until that step stands in metrics.jsonl. shown: what the front has printed."""

    def has_reached() -> bool:
        assert front.poll() is None, (shown or run_dir.parent / "front.log").read_text()
        return any(line["step"] >= step for line in read_metrics(run_dir))

    until(has_reached)


def finish(stage: str, run_dir: Path, overrides: list[str]) -> None:
    """Run to the good end."""
    front = start(stage, run_dir, overrides)
    assert front.wait(timeout=300) == 0, (run_dir.parent / "front.log").read_text()
