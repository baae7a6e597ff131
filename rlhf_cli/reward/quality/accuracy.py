"""How well scores order pairs and rankings: overall, by subset and by style, beside the length of the responses.

Shapes: K responses of a row.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from rlhf_cli.common.stats.intervals import fraction_estimate
from rlhf_cli.data.parse.benchmarks import NUM_STYLES, RM_BENCH
from rlhf_cli.data.subsets import MAX_SUBSETS, NO_SUBSET, SUBSET_COLUMNS

# The pairs of RM-Bench (arXiv 2410.16184), as a mask of chosen style by rejected style. In a hard pair the chosen
# response has the plainer style.
STYLES = {
    "hard": np.triu(np.ones((NUM_STYLES, NUM_STYLES), bool), 1),
    "normal": np.eye(NUM_STYLES, dtype=bool),
    "easy": np.tril(np.ones((NUM_STYLES, NUM_STYLES), bool), -1),
}


class ScoredComparison(NamedTuple):
    """A scored pair or ranking.

    Attributes:
        prompt: The same number for the rows of one prompt.
        scores: Shape (K,); NaN for an unscored response.
        ranks: Shape (K,); smaller is better.
        lengths: Shape (K,), in characters.
        labels: Those of the row's `SUBSET_COLUMNS`, and its `id`, that have a value.
        benchmark: The benchmark whose layout the row had, or "".
    """

    prompt: int
    scores: np.ndarray
    ranks: np.ndarray
    lengths: np.ndarray
    labels: Mapping[str, str] = {}
    benchmark: str = ""

    @property
    def has_styles(self) -> bool:
        return self.benchmark == RM_BENCH and self.ranks.tolist() == [1] * NUM_STYLES + [2] * NUM_STYLES


# From a row and a value for each response to its accuracy with ties counting half, and with ties counting as wrong.
Measure = Callable[[ScoredComparison, np.ndarray], tuple[float, float] | None]


def pairwise(row: ScoredComparison, values: np.ndarray, style: str | None = None) -> tuple[float, float] | None:
    """Over the pairs of different rank whose responses are both scored; None without any."""
    is_scored = ~np.isnan(row.scores)
    counted = (row.ranks[:, None] < row.ranks) & is_scored[:, None] & is_scored
    if style is not None:
        counted[:NUM_STYLES, NUM_STYLES:] &= STYLES[style]
    margins = (values[:, None] - values)[counted]
    return (float((np.sign(margins).mean() + 1) / 2), float((margins > 0).mean())) if len(margins) else None


def top_1(row: ScoredComparison, values: np.ndarray) -> tuple[float, float] | None:
    """The chance that a response with the highest value has the best rank; None unless all responses are scored."""
    is_best = row.ranks == row.ranks.min()
    if is_best.all() or np.isnan(row.scores).any():
        return None
    picked = is_best[values == values.max()]
    return float(picked.mean()), float(picked.all())


def measure_accuracy(rows: Sequence[ScoredComparison]) -> dict[str, Any]:
    """Return the tables `pairs`, `top_1` and `styles`, of those that apply, as JSON values.

    Each is a list of entries. The `subset` of an entry is None for all rows together.
    """
    groups: dict[str | None, Sequence[ScoredComparison]] = {None: rows}
    groups.update(by_subset(rows).items())
    tables: dict[str, list[dict[str, Any]]] = defaultdict(list)
    has_rankings = any(len(row.ranks) > 2 for row in rows)
    for subset, members in groups.items():
        tables["pairs"] += _entries(members, pairwise, subset=subset)
        tables["top_1"] += _entries(members, top_1, subset=subset) if has_rankings else []
        styled = [row for row in members if row.has_styles]
        for style in STYLES:
            tables["styles"] += _entries(styled, partial(pairwise, style=style), subset=subset, style=style)
    return {name: entries for name, entries in tables.items() if entries}


def by_subset(rows: Sequence[ScoredComparison]) -> dict[str, list[ScoredComparison]]:
    """Group by the first of `SUBSET_COLUMNS` that divides the rows. RM-Bench's own subsets are its domains."""
    for column in SUBSET_COLUMNS:
        groups = defaultdict(list)
        for row in rows:
            domain = row.labels.get("domain") if row.has_styles else None
            groups[domain or row.labels.get(column, NO_SUBSET)].append(row)
        identifies_rows = len(groups) > MAX_SUBSETS or (column == "data_source" and len(groups) == len(rows))
        if len(groups) > 1 and not identifies_rows:
            return dict(sorted(groups.items()))
    return {}


def _entries(rows: Sequence[ScoredComparison], measure: Measure, **names: str | None) -> list[dict[str, Any]]:
    """One entry of a table, or none if no row can be measured."""
    measured = [(row, result) for row in rows if (result := measure(row, row.scores)) is not None]
    if not measured:
        return []
    prompts = np.array([row.prompt for row, _ in measured])
    accuracy, strict = np.array([result for _, result in measured]).T
    values = {
        "accuracy": accuracy,
        "ties_wrong": strict,
        "longer": np.array([measure(row, row.lengths) for row, _ in measured])[:, 0],
        "shorter": np.array([measure(row, -row.lengths) for row, _ in measured])[:, 0],
    }
    entry: dict[str, Any] = {**names, "num_rows": len(measured), "num_prompts": len(set(prompts))}
    for name, column in values.items():
        estimate = fraction_estimate(column, prompts)
        entry[name] = {"mean": estimate.mean, "low": estimate.low, "high": estimate.high}
    return [entry]
