"""The last lines of a sweep: a row for each setting, and whether one of them has won."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from rlhf_cli.commands.report.conditions import group_by_seed
from rlhf_cli.commands.report.ranking import describe_notices, rank_settings
from rlhf_cli.commands.report.rivals import cross_checked
from rlhf_cli.commands.report.runs import RunRecord, read_run
from rlhf_cli.commands.report.settings import differing_options
from rlhf_cli.common.stats.means import mean_of
from rlhf_cli.common.wrapping import wrap_line
from rlhf_cli.errors import EXIT_BAD_REQUEST
from rlhf_cli.options.schema.stages.info import KL, REWARD
from rlhf_cli.reporting.next_commands import shows_next_commands
from rlhf_cli.reporting.tables import Cell, Table, with_error
from rlhf_cli.runs.outdated import Outdated

SEED = re.compile(r"\bseed=\d+")
METRICS = (
    "eval_reward",
    "eval_kl_per_token",
    *REWARD,
    *KL,
    "eval_loss",
    "loss",
    "eval_accuracy",
    "eval_rewards/accuracies",
    "eval_perplexity",
    "accuracy",
    "mean",
)


def summary(
    rows: Sequence[Mapping[str, Any]], directory: Path, width: int, earlier: Sequence[Mapping[str, Any]] = ()
) -> list[str]:
    """Describe a command's rows of sweep.jsonl, and those of earlier commands, for a terminal of `width` columns."""
    failures = [f"failed with exit code {row['exit_code']}: {row['run']}" for row in rows if row["exit_code"]]
    groups = _group_runs([_as_record(row) for row in (*earlier, *rows)])
    labels = [_common_words(group) or "all runs" for group in groups]
    if earlier:  # their commands may differ in options that were not swept
        differences = differing_options([group[0] for group in groups])
        labels = [options or label for options, label in zip(differences, labels, strict=True)]
    if len(set(labels)) < len(labels):
        labels = [f"{number}: {label}" for number, label in enumerate(labels, start=1)]
    settings = dict(zip(labels, groups, strict=True))
    ranking = cross_checked(rank_settings(settings), [], Outdated())
    lines = [*_as_text(ranking.table if ranking else _means(settings), width), *failures]
    for verdict in ranking.verdicts if ranking else ():
        lines += wrap_line(verdict, width)
    if ranking and ranking.settings[0].is_sound:
        lines += ["the runs of the first row:", *(f"  {run.path}" for run in ranking.settings[0].runs)]
    if shows_next_commands():
        lines.append(f"next: {shlex.join(['rlhf', 'report', str(directory)])}")
    return ["", *lines]


def _as_record(row: Mapping[str, Any]) -> RunRecord:
    """A run with an exit code has failed, whatever its directory says: that may even belong to another config."""
    run = read_run(Path(row["run_dir"]), row["run"])
    if row["exit_code"] == EXIT_BAD_REQUEST:
        run = replace(run, lines=[], manifest={})
    return replace(run, manifest=run.manifest | {"status": "failed"}) if row["exit_code"] else run


def _group_runs(runs: Sequence[RunRecord]) -> list[list[RunRecord]]:
    """Group runs by setting. A failed run may have no config, so its label says to which it belongs."""
    groups = group_by_seed([run for run in runs if run.status != "failed"])
    for run in (run for run in runs if run.status == "failed"):
        group = next((group for group in groups if SEED.sub("", group[0].name) == SEED.sub("", run.name)), None)
        if group is None:
            groups.append([run])
        else:
            group.append(run)
    return groups


def _common_words(runs: Sequence[RunRecord]) -> str:
    """The swept values that all these runs have, which leaves out their seeds."""
    return " ".join(word for word in runs[0].name.split() if all(word in run.name.split() for run in runs))


def _means(settings: Mapping[str, Sequence[RunRecord]]) -> Table:
    """The final metrics, in the sweep's order. They are not ranked, since a setting may change what a loss means."""
    finished = {label: [run for run in runs if run.status == "complete"] for label, runs in settings.items()}
    names = [name for name in METRICS if any(name in run.final_metrics for runs in finished.values() for run in runs)]
    rows: list[list[Cell]] = []
    for label, runs in finished.items():
        means = [mean_of(run.final_metrics.get(name) for run in runs) for name in names]
        cells = [with_error(mean.mean, mean.stderr, 4) if mean.num_values else None for mean in means]
        rows.append([label, str(len(runs)), *cells, describe_notices(settings[label])])
    return Table("Final metrics ± standard error over seeds", ["setting", "seeds", *names, "notices"], rows)


def _as_text(table: Table, width: int) -> Iterator[str]:
    """Align the columns. Where a row is too wide, its label and its notices get lines of their own."""
    rows = [["-" if cell is None else cell for cell in row] for row in (table.head, *table.rows)]
    first, *widths, _ = (max(map(len, column)) for column in zip(*rows, strict=True))
    is_stacked = first + sum(widths) + 2 * len(widths) > width
    yield table.caption
    for label, *cells, notices in rows:
        numbers = "".join(f"  {cell:>{size}}" for cell, size in zip(cells, widths, strict=True))
        lines = [label, numbers] if is_stacked else [f"{label:<{first}}{numbers}"]
        if len(lines[-1]) + 2 + len(notices) > width:
            lines.append("")
        lines[-1] += f"  {notices}"
        yield from filter(None, map(str.rstrip, lines))
