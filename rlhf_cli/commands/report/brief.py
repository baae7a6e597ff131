"""A run as `rlhf status` shows it: its manifest, its config, and the lines of metrics that give its main result."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from pathlib import Path

from rlhf_cli.commands.report.runs import RunRecord, attempt, has_step, read_settings
from rlhf_cli.common.lines import rows_from_end, scan_lines
from rlhf_cli.common.presence import is_file
from rlhf_cli.options.schema.stages.info import EVAL_REWARD, REWARD
from rlhf_cli.reporting.plots import Row, as_number
from rlhf_cli.store.upgrade import upgrade_metrics


def read_briefly(path: Path, name: str) -> RunRecord:
    """Read only what `key_metric` needs. Never raises for what lies in the directory."""
    run = read_settings(path, name)
    file = path / "metrics.jsonl"
    return replace(run, lines=attempt(lambda: _both_ends(run, file), [], file, run.problems)) if is_file(file) else run


def _both_ends(run: RunRecord, file: Path) -> list[Row]:
    """Read back to the evaluation of the result, and forward to the first line with which that is compared."""
    held_out, training = _main_metrics(run)
    result = run.final_metrics.get("best_step", run.final_metrics.get("best_iteration", float("inf")))
    end = _read_until(rows_from_end(file), lambda line: _has_any(line, held_out) and line["step"] <= result)
    names = held_out if any(_has_any(line, held_out) for line in end) else training
    first_step = run.comparable_from or 0
    rows = (line.row for line in scan_lines(file) if line.row)
    start = _read_until(rows, lambda line: _has_any(line, names) and line["step"] >= first_step)
    return sorted([*start, *reversed(end)], key=lambda line: line["step"])


def _main_metrics(run: RunRecord) -> tuple[Sequence[str], Sequence[str]]:
    """The names of a run's main metric in an evaluation, and in training."""
    if run.info.has_teacher:
        return ["eval_kl_per_token"], ["distill/reverse_kl"]
    return (EVAL_REWARD, REWARD) if run.is_rl else ([run.info.accuracy, "eval_loss"], ["loss"])


def _has_any(line: Row, names: Iterable[str]) -> bool:
    return any(as_number(line.get(name)) is not None for name in names)


def _read_until(rows: Iterable[Row], is_last: Callable[[Row], bool]) -> list[Row]:
    """Return the line that `is_last`, after the lines that were the first to have some metric."""
    seen: set[str] = set()
    lines: list[Row] = []
    for line in map(upgrade_metrics, filter(has_step, rows)):
        if is_last(line):
            return [*lines, line]
        if new := {name for name in line.keys() - seen if as_number(line[name]) is not None}:
            seen |= new
            lines.append(line)
    return lines
