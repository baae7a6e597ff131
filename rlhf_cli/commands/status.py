"""`rlhf status`: a table of runs, with their state, result, parents and size."""

from __future__ import annotations

import json
import os
import re
import sys
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from rlhf_cli.commands.report.brief import read_briefly
from rlhf_cli.commands.report.chain import ChainBox, Lineage
from rlhf_cli.commands.report.runs import RunRecord, by_start, find_runs
from rlhf_cli.common.notices import WARNING, Notice, affecting_result, notify, stored_notices
from rlhf_cli.common.presence import is_dir
from rlhf_cli.common.wrapping import aligned, print_wrapped, terminal_width, text_width
from rlhf_cli.errors import EXIT_DONE, message
from rlhf_cli.options.schema.stages.info import REWARD
from rlhf_cli.reporting.tables import short_names
from rlhf_cli.runs.outdated import Outdated
from rlhf_cli.store.layout import REPLACED
from rlhf_cli.store.live import LiveState

HELP = """\
usage: rlhf status [DIR ...] [--json]

List the runs in or below the directories (default: runs), with their state, main result, parents and size on disk.
A narrow terminal omits the parents, and then other columns. --json prints a list with one object per run, which also
has its final metrics and all warnings that affect its result.

A run is killed if its process is gone from this node, and unresponsive if it has shown no sign of life for five
minutes on another.

A run is outdated if a model, data or code that it read has changed since, or comes from an outdated run. Beginning
with the earliest outdated run, repeat each command with resume=redo to run it again, or resume=keep to accept it."""
FLAGS = ("--json",)
COLUMNS = ("run", "stage", "state", "result", "parents", "size")
EXPENDABLE = ("parents", "size", "stage")  # omitted in this order until the table fits the terminal
ELLIPSIS = "..."
CLAUSE_END = re.compile(r", |\s\(")
MAX_PARENTS = 4  # in a row; the evaluation of a sweep has one for each run


@dataclass(frozen=True)
class RunStatus:
    """What is shown of a run. Its manifest, config and logged metrics are not kept, since there may be many runs."""

    path: Path
    box: ChainBox
    live: LiveState
    result: str
    final_metrics: dict[str, float]
    remarks: Sequence[str]
    warnings: Sequence[Notice]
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
        progress = self.live.progress
        status = f"{self.box.status} at {progress.done}/{progress.total}" if progress else self.box.status
        return ", ".join([status, *(name for name, is_set in marks.items() if is_set)])

    @property
    def parents(self) -> str:
        names = list(dict.fromkeys(parent.name for _, parent in self.box.parents))
        if len(names) > MAX_PARENTS:
            return f"{', '.join(names[:2])} and {len(names) - 2} more"
        return ", ".join(names) or "-"

    def row(self) -> list[str]:
        """Return the cells under `COLUMNS`."""
        return [self.box.name, self.box.stage, self.state, self.result, self.parents, format_size(self.size_bytes)]

    def as_json(self) -> dict[str, object]:
        live = self.live
        return {
            "run": self.box.name,
            "path": str(self.path),
            "stage": self.box.stage,
            "status": self.box.status,
            "step": live.progress.done if live.progress else None,
            "total_steps": live.progress.total if live.progress else None,
            "seconds_left": live.seconds_left,
            "silent_seconds": live.silent_seconds,
            "collapsed": self.box.has_collapsed,
            "result_missing": self.is_result_missing,
            "outdated": self.outdated_reasons,
            "metrics": self.final_metrics,
            "parents": [{"role": role, "path": parent.key} for role, parent in self.box.parents],
            "size_bytes": self.size_bytes,
            "warnings": [{"code": warning.name, "message": warning.details} for warning in self.warnings],
        }


def _remarks(run: RunRecord) -> Iterator[str]:
    """Say how a run is doing, if its result is missing, and which policy that is unless it is the last one."""
    if run.status in ("running", "killed", "unresponsive"):
        yield _describe_life(run.stored.live)
    if run.stored.missing_result is not None:
        yield f"{run.manifest['output'].get('path')} is missing or incomplete"
    if run.selection and not run.is_selection_routine:
        yield run.selection


def _describe_life(live: LiveState) -> str:
    """The age of the last step shows ranks that hang while their command lives."""
    parts = []
    if live.progress and live.seconds_left is not None:
        parts.append(f"about {_duration(live.seconds_left)} left")
        parts.append(f"last {live.progress.unit} {_duration(time.time() - live.progress.time)} ago")
    parts.append(f"last sign of life {_duration(live.silent_seconds or 0)} ago")
    advice = "; run its command again to resume" if live.status == "killed" else ""
    return ", ".join(parts) + advice


def _duration(seconds: float) -> str:
    for unit, length in (("days", 86400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * length:
            return f"{seconds / length:.0f} {unit}"
    return f"{max(0, seconds):.0f} s"


def main(arguments: list[str]) -> int:
    """Print the table. Raises DataError for a directory without runs."""
    places = [argument for argument in arguments if argument not in FLAGS]
    paths = by_start(find_runs([Path(place).expanduser() for place in places or ["runs"]]))
    if "--json" in arguments:
        print(json.dumps([status.as_json() for status in _statuses_of(paths, short_names(paths))], indent=2))
    else:
        root = _root_of(paths)
        _print_table(_statuses_of(paths, [str(path.relative_to(root)) for path in paths]), root)
    return EXIT_DONE


def _root_of(paths: Sequence[Path]) -> Path:
    """Return the directory from which the table's paths start: the current one, if it contains all runs."""
    if all(Path.cwd() in path.parents for path in paths):
        return Path.cwd()
    return Path(os.path.commonpath([path.parent for path in paths]))


def _statuses_of(paths: Sequence[Path], names: Sequence[str]) -> list[RunStatus]:
    """Look up the state of these runs, one at a time, and warn of the files that cannot be read."""
    outdated = Outdated()
    lineage = Lineage(outdated)
    statuses = []
    for run in map(read_briefly, paths, names, strict=True):
        box = lineage.add(run)
        status = RunStatus(
            path=run.path,
            box=box,
            live=run.stored.live,
            result=box.metric or _other_result(run),
            final_metrics=run.final_metrics,
            remarks=list(_remarks(run)),
            warnings=affecting_result(stored_notices(run.manifest)),
            is_result_missing=run.stored.missing_result is not None,
            outdated_reasons=outdated.reasons(run.path),
            size_bytes=_size(run.path),
        )
        statuses.append(status)
        for problem in run.problems:
            notify("unreadable_run", f"{run.name}: {problem}")
        if run.path in outdated.unchecked:
            notify("unreadable_run", f"{run.name}: its inputs could not be compared: {outdated.unchecked[run.path]}")
    lineage.trace()
    return statuses


def _print_table(statuses: Sequence[RunStatus], root: Path) -> None:
    for line in _fitted([status.row() for status in statuses], terminal_width(sys.stdout)):
        print(message(line))
    place = [] if root == Path.cwd() else [f"The paths start at {root}"]
    if notes := [*place, *_state_notes(statuses), *_warning_notes(statuses), *_disk_notes(statuses)]:
        print_wrapped("\n".join(["", *map(message, notes)]))


def _fitted(rows: Sequence[Sequence[str]], width: int) -> list[str]:
    """Return the head and a line for each row, with the columns that fit. Names and states are never cut."""
    columns = {cells[0]: list(cells) for cells in zip(COLUMNS, *rows, strict=True)}

    def excess() -> int:
        return max(map(text_width, aligned(columns.values()))) - width

    for name in EXPENDABLE:
        if excess() > 0:
            del columns[name]
    if excess() > 0:
        head, *cells = columns["result"]
        result_width = max(map(text_width, columns["result"])) - excess()
        columns["result"] = [head, *(_shortened(cell, result_width) for cell in cells)]
    if excess() > 0:
        del columns["result"]
    return aligned(columns.values())


def _shortened(cell: str, width: int) -> str:
    """Shorten a result to its first clause, or omit it. Half of "reward 1 → 2" would pass for another result."""
    for text in (cell, f"{CLAUSE_END.split(cell)[0]} {ELLIPSIS}"):
        if text_width(text) <= width:
            return text
    return ELLIPSIS


def _state_notes(statuses: Sequence[RunStatus]) -> Iterator[str]:
    """State each remark and each reason to be outdated once, after the runs that it concerns."""
    remarks = defaultdict(list)
    reasons = defaultdict(list)
    for status in statuses:
        for remark in status.remarks:
            remarks[remark].append(status.box.name)
        for reason in status.outdated_reasons:
            reasons[reason].append(status.box.name)
    for remark, names in remarks.items():
        yield f"{', '.join(names)}: {remark}"
    for reason, names in reasons.items():
        yield f"{', '.join(names)} {'is' if len(names) == 1 else 'are'} outdated: {reason}"


def _warning_notes(statuses: Sequence[RunStatus]) -> Iterator[str]:
    """State each kind of warning once. Where runs differ in its details, its summary stands for them."""
    by_code: dict[str, list[tuple[str, Notice]]] = defaultdict(list)
    for status in statuses:
        for warning in status.warnings:
            by_code[warning.name].append((status.box.name, warning))
    is_summarized = False
    for code, raised in by_code.items():
        names = dict.fromkeys(name for name, _ in raised)
        texts = list(dict.fromkeys(warning.recap for _, warning in raised))
        if len(names) > 1 and len(texts) > 1:
            _, first = raised[0]
            texts = [f"{WARNING}: {first.kind.summary} ({code})"]
            is_summarized = True
        yield from (f"{', '.join(names)}: {text}" for text in texts)
    if is_summarized:
        yield "`rlhf status RUN_DIR` shows one run's warnings in full."


def _disk_notes(statuses: Sequence[RunStatus]) -> Iterator[str]:
    for folder in sorted({status.path.parent / REPLACED for status in statuses}):
        if is_dir(folder):
            yield f"{folder} holds {format_size(_size(folder))} of runs that were set aside"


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
