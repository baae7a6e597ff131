"""The page's comparison of policies: a table and charts for each group of runs whose gains can be compared."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from rlhf_cli.commands.report.conditions import GainConditions, gain_conditions
from rlhf_cli.commands.report.curves import list_names
from rlhf_cli.commands.report.legend import Legend
from rlhf_cli.commands.report.ranking import Ranking, Setting, prompt_gains, ranking_table
from rlhf_cli.commands.report.reward_names import measure_title
from rlhf_cli.commands.report.runs import RunRecord, attempt, read_samples, with_scale
from rlhf_cli.common.stats.means import Z_95, mean_over_seeds, t_quantile
from rlhf_cli.options.schema.stages.info import EVAL_REWARD, KL
from rlhf_cli.reporting.analysis.stored import evaluation_files
from rlhf_cli.reporting.plots import Chart, Curve, Point
from rlhf_cli.reporting.tables import Table


class Block(NamedTuple):
    """A part of the comparison. Its table has a row for each of `settings`."""

    heading: str
    settings: list[Setting]
    table: Table
    charts: list[Chart]


def comparison_blocks(ranking: Ranking | None, policies: Sequence[RunRecord], legend: Legend) -> list[Block]:
    """Return a block for each ranked group, and one for all else. Unfinished runs have curves but no rank."""
    by_conditions = _group_by_conditions(policies)
    blocks = []
    for group in ranking.groups if ranking else ():
        runs = by_conditions.pop(group.conditions)
        charts = [_gain_chart(runs, group.conditions, legend), _kl_chart(runs, legend)]
        blocks.append(_block(group.name, group.settings, charts))
    charts = []
    for conditions, runs in by_conditions.items():
        chart = _gain_chart(runs, conditions, legend)
        charts.append(chart._replace(title=f"{chart.title} ({list_names(runs)})"))
    blocks.append(_block("Not ranked", ranking.unranked if ranking else [], charts))
    return [block for block in blocks if block.settings or block.charts]


def _block(heading: str, settings: list[Setting], charts: Sequence[Chart]) -> Block:
    table = ranking_table(settings)
    caption = with_scale(table.caption, [run for setting in settings for run in setting.runs])
    return Block(heading, settings, table._replace(caption=caption), [chart for chart in charts if chart.curves])


def _group_by_conditions(runs: Sequence[RunRecord]) -> dict[GainConditions, list[RunRecord]]:
    """Group the runs that one reward has scored since their initial policy."""
    groups: dict[GainConditions, list[RunRecord]] = {}
    for run in runs:
        if run.has_gains and dict(run.samples).get(0) and run.series(*EVAL_REWARD):
            conditions = attempt(partial(gain_conditions, run), None, run.path, run.problems, "; it is not ranked")
            if conditions is not None:
                groups.setdefault(conditions, []).append(run)
    return groups


def _gain_chart(runs: Sequence[RunRecord], conditions: GainConditions, legend: Legend) -> Chart:
    curves = [Curve(legend.slots[run.name], run.name, "gain", points) for run in runs if (points := _gain_points(run))]
    title = f"Held-out gain in {measure_title(runs[0], conditions.measure)}"
    note = with_scale("bands: 95% intervals", runs)
    return Chart(title, "iteration", "gain over the initial policy", curves, note=note)


def _gain_points(run: RunRecord) -> list[Point]:
    """Return the paired gain at each evaluation. Its `error` is half the width of the 95% interval."""
    samples = dict(run.samples)
    points = []
    for step, file in evaluation_files(run.path).items():
        responses = samples[step] if step in samples else read_samples(file, run.path, run.problems)
        gain = mean_over_seeds([prompt_gains(responses)])
        if step and gain is not None:
            points.append(Point(step, gain.mean, t_quantile(Z_95, gain.num_values) * (gain.stderr or 0.0)))
    return [Point(0, 0.0), *points] if points else []


def _kl_chart(runs: Sequence[RunRecord], legend: Legend) -> Chart:
    curves = [Curve(legend.slots[run.name], run.name, "seed", points) for run in runs if (points := run.series(*KL))]
    has_moved = any(point.y for curve in curves for point in curve.points)
    return Chart("KL in training", "iteration", "nats per response", curves if has_moved else [], is_logarithmic=True)
