"""`rlhf status`: a table of runs, with their state, result, parents and size."""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from rlhf_cli.errors import EXIT_DONE, ConfigError, Problem, message
from rlhf_cli.notices import affecting_result, notify, stored_notices
from rlhf_cli.report.chain import ChainBox, make_chain
from rlhf_cli.report.outdated import Outdated
from rlhf_cli.report.runs import RunRecord, find_runs, read_runs
from rlhf_cli.schema.stages.info import EVAL_REWARD, REWARD
from rlhf_cli.store.layout import REPLACED
from rlhf_cli.store.manifest import is_result_missing
from rlhf_cli.wrapping import print_help

HELP = """\
usage: rlhf status [DIR ...] [--json]

List the runs in or below the directories (default: runs), with their state, main result, parents and size on disk.
--json prints a list with one object per run, which also has its final metrics.

A run is outdated if a model, data or code that it read has changed since, or comes from an outdated run. Repeat its
command with resume=redo to run it again, or with resume=keep to accept it."""
COLUMNS = ("run", "stage", "state", "result", "parents", "size")
MAX_PARENTS = 4  # in a row; the evaluation of a sweep has one for each run


@dataclass(frozen=True)
class RunStatus:
    """A run, with its place in the chain and the state of its files."""

    run: RunRecord
    box: ChainBox
    is_result_missing: bool
    outdated_reasons: Sequence[str]
    size_bytes: int

    @property
    def state(self) -> str:
        marks = {
            "collapsed": self.box.has_collapsed,
            "result missing": self.is_result_missing,
            "outdated": self.box.is_outdated,
        }
        return ", ".join([self.run.status, *(name for name, is_set in marks.items() if is_set)])

    @property
    def parents(self) -> str:
        names = list(dict.fromkeys(parent.name for _, parent in self.box.parents))
        if len(names) > MAX_PARENTS:
            return f"{', '.join(names[:2])} and {len(names) - 2} more"
        return ", ".join(names) or "-"

    def row(self) -> list[str]:
        """Return the cells under `COLUMNS`."""
        result = self.box.metric or _other_result(self.run)
        return [self.run.name, self.run.algorithm, self.state, result, self.parents, format_size(self.size_bytes)]

    def notes(self) -> list[str]:
        """Return the sentences for below the table."""
        run = self.run
        notes = []
        if self.is_result_missing:
            notes.append(f"{run.name}: {run.manifest['output'].get('path')} is missing or incomplete")
        notes += [f"{run.name} is outdated: {reason}" for reason in self.outdated_reasons]
        warnings = affecting_result(stored_notices(run.manifest))
        if run.selection and (run.series(*EVAL_REWARD) or warnings):
            notes.append(f"{run.name}: {run.selection}")
        return [*notes, *(f"{run.name}: {warning.recap}" for warning in warnings)]

    def as_json(self) -> dict[str, object]:
        return {
            "run": self.run.name,
            "path": str(self.run.path),
            "stage": self.run.algorithm,
            "status": self.run.status,
            "collapsed": self.box.has_collapsed,
            "result_missing": self.is_result_missing,
            "outdated": self.outdated_reasons,
            "metrics": self.run.final_metrics,
            "parents": [{"role": role, "path": parent.key} for role, parent in self.box.parents],
            "size_bytes": self.size_bytes,
        }


def main(arguments: list[str]) -> int:
    """Print the table. Raises ConfigError for a flag, and DataError for a directory without runs."""
    if {"--help", "-h"} & {*arguments}:
        print_help(HELP)
        return EXIT_DONE
    places = [argument for argument in arguments if argument != "--json"]
    if flags := [place for place in places if place.startswith("-")]:
        raise ConfigError(Problem("", f"unknown flag {flags[0]!r}; see rlhf status --help"))
    statuses = _read_statuses([Path(place).expanduser() for place in places or ["runs"]])
    if "--json" in arguments:
        print(json.dumps([status.as_json() for status in statuses], indent=2))
    else:
        _print_table(statuses)
    return EXIT_DONE


def _read_statuses(places: Sequence[Path]) -> list[RunStatus]:
    """Read the runs in or below these directories, and warn of the files that cannot be read."""
    runs = read_runs(find_runs(places))
    outdated = Outdated()
    boxes = {box.key: box for step in make_chain(runs, outdated) for box in step}
    statuses = []
    for run in runs:
        is_missing = is_result_missing(run.path, run.manifest)
        statuses.append(RunStatus(run, boxes[str(run.path)], is_missing, outdated.reasons(run.path), _size(run.path)))
        for problem in run.problems:
            notify("unreadable_run", f"{run.name}: {problem}")
        if run.path in outdated.unchecked:
            notify("unreadable_run", f"{run.name}: its inputs could not be compared: {outdated.unchecked[run.path]}")
    return statuses


def _print_table(statuses: Sequence[RunStatus]) -> None:
    lines = _aligned([COLUMNS, *(status.row() for status in statuses)])
    notes = [note for status in statuses for note in status.notes()]
    for folder in sorted({status.run.path.parent / REPLACED for status in statuses}):
        if folder.is_dir():
            notes.append(f"{folder} holds {format_size(_size(folder))} of runs that were set aside")
    if notes:
        lines += ["", *notes]
    for line in lines:
        print(message(line))


def _aligned(rows: Sequence[Sequence[str]]) -> list[str]:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ["  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip() for row in rows]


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
