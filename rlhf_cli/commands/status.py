"""`rlhf status`: a table of runs, with their state, result, parents and size."""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from rlhf_cli.errors import EXIT_DONE, ConfigError, Problem, message
from rlhf_cli.notices import affecting_result, notify, stored_notices
from rlhf_cli.report.chain import make_chain
from rlhf_cli.report.outdated import Outdated
from rlhf_cli.report.runs import RunRecord, find_runs, read_runs
from rlhf_cli.schema.stages.info import EVAL_REWARD, REWARD
from rlhf_cli.store.layout import REPLACED
from rlhf_cli.store.manifest import is_result_missing

HELP = """\
usage: rlhf status [DIR ...] [--json]

List the runs in or below the directories (default: runs), with their state, main result, parents and size on disk.
--json prints a list with one object per run, which also has its final metrics.

A run is outdated if a model, data or code that it read has changed since, or comes from an outdated run. Repeat its
command with resume=redo to run it again, or with resume=keep to accept it."""
COLUMNS = ("run", "stage", "state", "result", "parents", "size")
MAX_PARENTS = 4  # in a row; the evaluation of a sweep has one for each run


def main(words: list[str]) -> int:
    """Print the table. Raises ConfigError for a flag, and DataError for a directory without runs."""
    if {"--help", "-h"} & {*words}:
        print(HELP)
        return EXIT_DONE
    if flags := [word for word in words if word.startswith("-") and word != "--json"]:
        raise ConfigError(Problem("", f"unknown flag {flags[0]!r}; see rlhf status --help"))
    places = [word for word in words if word != "--json"]
    runs = read_runs(find_runs([Path(place).expanduser() for place in places or ["runs"]]))
    outdated = Outdated()
    boxes = {box.key: box for step in make_chain(runs, outdated) for box in step}
    rows: list[Sequence[str]] = [COLUMNS]
    notes = []
    records = []
    for run in runs:
        box = boxes[str(run.path)]
        is_missing = is_result_missing(run.path, run.manifest)
        marks = {"collapsed": box.has_collapsed, "result missing": is_missing, "outdated": box.is_outdated}
        state = ", ".join([run.status, *(name for name, is_set in marks.items() if is_set)])
        names = list(dict.fromkeys(parent.name for _, parent in box.parents))
        parents = ", ".join(names) if len(names) <= MAX_PARENTS else f"{', '.join(names[:2])} and {len(names) - 2} more"
        size = _size(run.path)
        result = box.metric or _other_result(run)
        rows.append((run.name, run.algorithm, state, result, parents or "-", format_size(size)))
        records.append(
            {
                "run": run.name,
                "path": str(run.path),
                "stage": run.algorithm,
                "status": run.status,
                "collapsed": box.has_collapsed,
                "result_missing": is_missing,
                "outdated": outdated.reasons(run.path),
                "metrics": run.final_metrics,
                "parents": [{"role": role, "path": parent.key} for role, parent in box.parents],
                "size_bytes": size,
            }
        )
        if is_missing:
            notes.append(f"{run.name}: {run.manifest['output'].get('path')} is missing or incomplete")
        notes += [f"{run.name} is outdated: {reason}" for reason in outdated.reasons(run.path)]
        warnings = affecting_result(stored_notices(run.manifest))
        if run.selection and (run.series(*EVAL_REWARD) or warnings):
            notes.append(f"{run.name}: {run.selection}")
        notes += [f"{run.name}: {warning.recap}" for warning in warnings]
        for problem in run.problems:
            notify("unreadable_run", f"{run.name}: {problem}")
        if run.path in outdated.unchecked:
            notify("unreadable_run", f"{run.name}: its inputs could not be compared: {outdated.unchecked[run.path]}")
    if "--json" in words:
        print(json.dumps(records, indent=2))
        return EXIT_DONE
    for folder in sorted({run.path.parent / REPLACED for run in runs}):
        if folder.is_dir():
            notes.append(f"{folder} holds {format_size(_size(folder))} of runs that were set aside")
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = ["  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip() for row in rows]
    for line in [*lines, *([""] if notes else []), *notes]:
        print(message(line))
    return EXIT_DONE


def _other_result(run: RunRecord) -> str:
    """The result of a run that has neither a held-out metric nor a loss."""
    for label, names in (("training reward", REWARD), ("mean score", ("mean",)), ("responses", ("responses",))):
        if (value := run.last(*names)) is not None:
            return f"{label} {round(value, 3):g}"
    return "-"


def _size(directory: Path) -> int:
    num_bytes = 0
    for folder, _, names in os.walk(directory):
        for name in names:
            with suppress(OSError):  # a running job removes files
                num_bytes += Path(folder, name).lstat().st_size
    return num_bytes


def format_size(num_bytes: int) -> str:
    return f"{num_bytes / 1e9:.1f} GB" if num_bytes >= 1e9 else f"{num_bytes / 1e6:.1f} MB"
