"""Weights & Biases."""

from __future__ import annotations

import os
import secrets
from pathlib import Path
from typing import Any

from rlhf_cli.common.files import write_text
from rlhf_cli.common.presence import is_file
from rlhf_cli.reporting.trackers.delivery import Point

ID_FILE = "wandb_id.txt"  # in a run directory


class WandbTracker:
    def __init__(self, run_dir: Path, project: str, name: str, config: dict[str, Any]):
        self._options: dict[str, Any] = {"project": project, "name": name, "config": config, "dir": str(run_dir)}
        self._id = _run_id(run_dir)

    def connect(self) -> None:
        import wandb

        # W&B would upload the console, with prompts and whatever a reward prints, and may upload the project's files.
        settings = wandb.Settings(console="off", save_code=False)
        self._run = wandb.init(**self._options, id=self._id, resume="allow", settings=settings)
        # W&B drops whatever is logged below its own step counter, which would lose the steps that are repeated after a
        # kill. So our step is a metric, and the x-axis of all others.
        self._run.define_metric("step")
        self._run.define_metric("*", step_metric="step")

    def send(self, point: Point) -> None:
        self._run.log({**point.metrics, "step": point.step})

    def finish(self, interrupted: bool) -> None:
        self._run.finish()


def _run_id(run_dir: Path) -> str:
    """Return the id under which every start of this run logs. It is stored before W&B is contacted."""
    path = run_dir / ID_FILE
    run_id = os.environ.get("WANDB_RUN_ID", "")
    if not run_id and is_file(path):
        run_id = path.read_text(encoding="utf-8").strip()
    run_id = run_id or secrets.token_hex(6)
    write_text(path, f"{run_id}\n")
    return run_id
