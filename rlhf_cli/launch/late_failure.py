"""Handle a process that fails or is killed after its run is complete, for example while it saves the final state."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path

from rlhf_cli.common import notices
from rlhf_cli.runs.manifest import notice_handler
from rlhf_cli.store.layout import CHECKPOINTS, PARTIAL_PREFIX, unnamed_checkpoints


def report_late_failure(run_dir: Path, failure: str, show: Callable[[str], None]) -> None:
    """Delete a partly written checkpoint, and warn. The ranks' closing lines are lost, so their warnings are shown."""
    for path in {*(run_dir / CHECKPOINTS).glob(f"{PARTIAL_PREFIX}step_*")} - {*unnamed_checkpoints(run_dir)}:
        shutil.rmtree(path, ignore_errors=True)
    handler = notice_handler(run_dir, show)
    for notice in notices.affecting_result(handler.notices):
        show(notice.recap)
    text = f"{run_dir} is complete and its results are saved, but a later, optional step failed: {failure}"
    handler.emit(notices.Notice("write_failed", 0, text, "after completion"))
