"""The charts above the responses: the mean score and the fraction that matches the filters, by iteration."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from rlhf_cli.commands.browse.index import Totals
from rlhf_cli.commands.browse.view import View

MAX_POINTS = 60


class Point(NamedTuple):
    """An iteration, or a range of them. `x` and `y` are percentages of the chart's width and height."""

    iterations: str
    value: str
    x: float
    y: float
    is_selected: bool


class Chart(NamedTuple):
    title: str
    points: list[Point]
    x_labels: tuple[int, int]
    y_labels: tuple[str, str]


def make_charts(totals: Sequence[Totals], view: View, source_title: str = "") -> list[Chart]:
    """Consecutive iterations are pooled into at most MAX_POINTS points. A single iteration gets no chart."""
    if len(totals) < 2:
        return []
    size = math.ceil(len(totals) / MAX_POINTS)
    scores = {}
    fractions = {}
    for start in range(0, len(totals), size):
        pooled = totals[start : start + size]
        span = (pooled[0].iteration, pooled[-1].iteration)
        fractions[span] = 100 * sum(t.num_matches for t in pooled) / sum(t.num_responses for t in pooled)
        if num_scores := sum(t.num_scores for t in pooled):
            scores[span] = sum(t.score_sum for t in pooled) / num_scores
    ends = (totals[0].iteration, totals[-1].iteration)
    charts = []
    if scores:
        title = f"Mean {source_title or 'score'} of all responses{' to this prompt' if view.prompt else ''}"
        charts.append(_chart(title, scores, min(scores.values()), "", ends, view))
    if view.filters_responses:
        charts.append(_chart("Responses that match", fractions, 0.0, "%", ends, view))
    return charts


def _chart(
    title: str, values: dict[tuple[int, int], float], low: float, unit: str, ends: tuple[int, int], view: View
) -> Chart:
    high = max(values.values())
    first_shown, last_shown = view.iterations
    points = [
        Point(
            iterations=str(first) if first == last else f"{first}-{last}",
            value=f"{value:.3g}{unit}",
            x=round(100 * ((first + last) / 2 - ends[0]) / (ends[1] - ends[0]), 2),
            y=round(100 * (value - low) / (high - low), 2) if high > low else 0,
            is_selected=first <= last_shown and first_shown <= last,
        )
        for (first, last), value in values.items()
    ]
    return Chart(title, points, ends, (f"{low:.3g}{unit}", f"{high:.3g}{unit}" if high > low else ""))
