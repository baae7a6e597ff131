"""The last lines of a sweep: a row for each setting, and whether one of them has won."""

from __future__ import annotations

import shlex
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from rlhf_cli.errors import EXIT_BAD_REQUEST
from rlhf_cli.report.conditions import group_by_seed
from rlhf_cli.report.ranking import describe_notices, rank_settings
from rlhf_cli.report.runs import RunRecord, read_run
from rlhf_cli.runtime.output.tables import Cell, Table, with_error
from rlhf_cli.schema.stages.info import KL, REWARD
from rlhf_cli.stats.means import mean_of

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
)


def summary(rows: Sequence[Mapping[str, Any]], directory: Path, width: int) -> list[str]:
    """Describe the rows of sweep.jsonl in lines for a terminal of `width` columns."""
    # The directory of a rejected run may belong to another config.
    runs = [read_run(Path(row["run_dir"]), row["run"]) for row in rows if row["exit_code"] != EXIT_BAD_REQUEST]
    groups = group_by_seed(runs)
    labels = [_common_words(group) or "all runs" for group in groups]
    if len(set(labels)) < len(labels):
        labels = [f"{number}: {label}" for number, label in enumerate(labels, start=1)]
    settings = dict(zip(labels, groups, strict=True))
    ranking = rank_settings(settings)
    lines = list(_as_text(ranking.table if ranking else _means(settings), width)) if runs else []
    lines += [f"failed with exit code {row['exit_code']}: {row['run']}" for row in rows if row["exit_code"]]
    verdicts = ranking.verdicts if ranking else []
    if ranking is None and any(run.group == "policies" and not run.samples for run in runs):
        verdicts = ["Settings are ranked by their gain on held-out prompts; set data.num_held_out or data.eval_path."]
    for verdict in verdicts:
        lines += textwrap.wrap(verdict, width, break_long_words=False, break_on_hyphens=False)
    for winner in ranking.winners if ranking else ():
        lines += [f"  {run.path}" for run in winner.runs]
    return ["", *lines, f"next: {shlex.join(['rlhf', 'report', str(directory)])}"]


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
