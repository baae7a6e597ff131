"""The rows of sweep.jsonl: one for each run of any command that has used the sweep's directory."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from rlhf_cli.common.files import read_rows
from rlhf_cli.common.notices import affecting_result, has_collapsed, stored_notices
from rlhf_cli.common.presence import is_file
from rlhf_cli.errors import EXIT_BAD_REQUEST, EXIT_DONE
from rlhf_cli.runs.stored_run import StoredRun

Row = dict[str, Any]


def result_row(label: str, run_dir: Path, exit_code: int) -> Row:
    """A rejected run has no metrics: those in its directory belong to another config."""
    manifest = {} if exit_code == EXIT_BAD_REQUEST else StoredRun.open(run_dir).manifest
    metrics = manifest.get("metrics") or {}
    numbers = {name: value for name, value in metrics.items() if isinstance(value, int | float)}
    codes = list(dict.fromkeys(notice.name for notice in affecting_result(stored_notices(manifest))))
    row = {"run": label, "run_dir": str(run_dir), "exit_code": exit_code, "metrics": numbers, "notices": codes}
    return row | {"collapsed": has_collapsed(manifest)}


def earlier_rows(table: Path) -> dict[Path, Row]:
    """Return the rows of the runs that still exist, as they are now, by resolved directory."""
    stored = read_rows(table, _is_row)[0] if is_file(table) else []
    has_one_folder = len({Path(row["run_dir"]).parent for row in stored}) == 1  # otherwise names may repeat
    rows = {}
    for row in stored:
        typed = Path(row["run_dir"])
        beside = table.parent / typed.name  # the sweep may have moved, or the working directory
        places = (beside, typed) if has_one_folder else (typed,)
        if run := next((run for run in map(StoredRun.open, places) if run.manifest), None):
            exit_code = EXIT_DONE if run.manifest.get("status") == "complete" else row["exit_code"]
            rows[run.path.resolve()] = result_row(row["run"], run.path, exit_code)
    return rows


def _is_row(row: Row) -> bool:
    return all(isinstance(row.get(key), kind) for key, kind in (("run", str), ("run_dir", str), ("exit_code", int)))
