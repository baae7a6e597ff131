"""trackio, with its local database or the Space or server that its environment variables name."""

from __future__ import annotations

import secrets
from pathlib import Path
from typing import Any

from rlhf_cli.common.files import write_text
from rlhf_cli.common.presence import is_file
from rlhf_cli.reporting.trackers.delivery import Point

NAME_FILE = "trackio_run.txt"  # in a run directory


class TrackioTracker:
    def __init__(self, run_dir: Path, project: str, name: str, config: dict[str, Any]):
        self._project = project
        self._config = config
        # trackio resumes by name, and run directories in different places may have the same one.
        path = run_dir / NAME_FILE
        stored = path.read_text(encoding="utf-8").strip() if is_file(path) else ""
        self._name = stored or f"{name}-{secrets.token_hex(3)}"
        write_text(path, f"{self._name}\n")

    def connect(self) -> None:
        import trackio

        # A rank's output is not masked, so it stays in the run directory.
        self._run = trackio.init(
            self._project,
            self._name,
            config=self._config,
            resume="allow",
            private=True,
            embed=False,
            capture_console=False,
        )

    def send(self, point: Point) -> None:
        self._run.log(point.metrics, step=point.step)

    def finish(self, interrupted: bool) -> None:
        self._run.finish()
