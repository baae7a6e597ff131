"""Means with 95% intervals that count prompts, since the comparisons of one prompt are not independent.

Shapes: N rows.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np

from rlhf_cli.common.stats.means import Z_95, ratio_of, t_quantile


class Estimate(NamedTuple):
    """A mean, its standard error and its 95% interval."""

    mean: float
    stderr: float | None
    low: float
    high: float
    num_prompts: int

    def as_fraction(self) -> str:
        return f"{self.mean:.3f} ({self.low:.3f} to {self.high:.3f})"


def mean_estimate(values: np.ndarray, prompts: np.ndarray, weights: np.ndarray | None = None) -> Estimate:
    """Estimate the mean of rows, with the cluster-robust error of Liang and Zeger (1986).

    Args:
        values: Shape (N,), N >= 1.
        prompts: Shape (N,); equal for the rows of one prompt.
        weights: Of the rows, shape (N,); None weighs them equally.

    Returns:
        With a single prompt, there is no standard error and the interval is unbounded.
    """
    values = np.asarray(values, dtype=np.float64)
    weights = np.ones(len(values)) if weights is None else weights
    clusters = np.unique(prompts, return_inverse=True)[1]
    sums = np.bincount(clusters, weights * values)
    mean, stderr, count = ratio_of(sums.tolist(), np.bincount(clusters, weights).tolist())
    width = math.inf if stderr is None else t_quantile(Z_95, count) * stderr
    return Estimate(mean, stderr, mean - width, mean + width, count)


def fraction_estimate(values: np.ndarray, prompts: np.ndarray, weights: np.ndarray | None = None) -> Estimate:
    """Like `mean_estimate`, for values from 0 to 1. The interval stays in that range and never has a width of 0.

    It is Wilson's interval with the effective number of rows (Korn and Graubard 1998).
    """
    plain = mean_estimate(values, prompts, weights)
    p = min(1.0, plain.mean)  # sums of fractions may round above 1
    if plain.stderr is None:
        return plain._replace(low=0.0, high=1.0)
    totals = np.bincount(np.unique(prompts, return_inverse=True)[1], weights)
    fewest = float(totals.sum() ** 2 / np.square(totals).sum())  # if the rows of a prompt always agreed
    # A few prompts may all happen to be easy, so the variance includes one more whose rows are all 0 or all 1.
    variance = plain.stderr**2 + (p**2 + (1 - p) ** 2) / 2 / plain.num_prompts**2
    size = min(len(values), max(fewest, p * (1 - p) / variance))
    spread = t_quantile(Z_95, plain.num_prompts) ** 2 / size
    middle = (p + spread / 2) / (1 + spread)
    width = math.sqrt(spread * p * (1 - p) + spread**2 / 4) / (1 + spread)
    return plain._replace(low=max(0.0, middle - width), high=min(1.0, middle + width))
