"""The charts of the logged metrics. Runs share a chart of a reward only if it is the same reward."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import NamedTuple

from rlhf_cli.commands.report.conditions import reward_scales
from rlhf_cli.commands.report.legend import Legend
from rlhf_cli.commands.report.runs import RunRecord, attempt
from rlhf_cli.reporting import plots
from rlhf_cli.reporting.plots import KL_TITLE, SOURCE_TITLE, Chart
from rlhf_cli.reporting.score_tables import best_of_n_charts

CHART_GROUPS = {"policies": "Reinforcement learning", "students": "Distillation", "supervised": "Supervised stages"}
REWARD_AXES = ("reward", "reward in training", "held-out reward")
NAMED_RUNS = 3  # in the title of a chart


class ChartGroup(NamedTuple):
    heading: str
    charts: list[Chart]


def chart_groups(runs: Sequence[RunRecord], legend: Legend) -> list[ChartGroup]:
    """Return the charts of each of CHART_GROUPS, and those of best-of-n scores. Adds to the runs' problems."""
    groups = []
    for group, heading in CHART_GROUPS.items():
        shown = [run for run in runs if run.group == group and run.lines]
        calibration = plots.calibration_chart([(run.name, run.evaluation) for run in shown])
        charts = [*plots.make_charts(shown), *([calibration] if calibration.curves else [])]
        if all(legend.is_merged(run.name) for run in shown):  # the charts of gains have them all, with pooled seeds
            charts = [chart for chart in charts if chart.title != KL_TITLE]
        charts.sort(key=lambda chart: chart.x_label not in ("step", "iteration"))  # the page folds the last ones
        scales = {run.name: _scales(run) for run in shown if run.is_rl}
        parts = [part for chart in charts for part in _split_by_reward(chart, shown, scales)]
        groups.append(ChartGroup(heading, [_recolored(_noted(part, shown), shown, legend) for part in parts]))
    scored = [run for run in runs if "best_of_n" in run.score_summary]
    charts = [
        chart for run in scored for chart in best_of_n_charts(run.score_summary, legend.slots[run.name], run.name)
    ]
    return [group for group in (*groups, ChartGroup("Best of n", charts)) if group.charts]


def _scales(run: RunRecord) -> dict[str | None, str]:
    """Return a run's `reward_scales`; none if they are unknown, or have changed during the run."""
    unknown: dict[str | None, str] = {}
    if not run.config or not run.has_one_reward:
        return unknown
    return attempt(partial(reward_scales, run), unknown, run.path, run.problems, "; its reward is drawn separately")


def _split_by_reward(
    chart: Chart, runs: Sequence[RunRecord], scales: Mapping[str, Mapping[str | None, str]]
) -> list[Chart]:
    """Return a chart for each reward in this one. Its slots are indices into `runs`."""
    if chart.y_label not in REWARD_AXES:
        return [chart]
    source = chart.title.removeprefix(SOURCE_TITLE) if chart.title.startswith(SOURCE_TITLE) else None
    slots_by_scale: dict[object, list[int]] = {}
    for slot in dict.fromkeys(curve.slot for curve in chart.curves):
        scale = scales.get(runs[slot].name, {}).get(source, slot)
        slots_by_scale.setdefault(scale, []).append(slot)
    if len(slots_by_scale) == 1:
        return [chart]
    return [
        chart._replace(
            title=f"{chart.title} ({list_names([runs[slot] for slot in slots])})",
            curves=[curve for curve in chart.curves if curve.slot in slots],
            alarms=[alarm for alarm in chart.alarms if alarm.slot in slots],
        )
        for slots in slots_by_scale.values()
    ]


def _noted(chart: Chart, runs: Sequence[RunRecord]) -> Chart:
    """Say why RAFT's reward in training differs from the mean of its stored responses."""
    has_raft = any(runs[curve.slot].stage == "raft" and curve.kind != "held-out" for curve in chart.curves)
    is_affected = has_raft and chart.y_label in REWARD_AXES
    return chart._replace(note="RAFT in training: each prompt's first response") if is_affected else chart


def list_names(runs: Sequence[RunRecord]) -> str:
    """Name some runs briefly, for a title."""
    if len(runs) > NAMED_RUNS:
        return f"{runs[0].name} and {len(runs) - 1} more"
    return ", ".join(run.name for run in runs)


def _recolored(chart: Chart, runs: Sequence[RunRecord], legend: Legend) -> Chart:
    slots = [legend.slots[run.name] for run in runs]
    return chart._replace(
        curves=[curve._replace(slot=slots[curve.slot]) for curve in chart.curves],
        alarms=[alarm._replace(slot=slots[alarm.slot]) for alarm in chart.alarms],
    )
