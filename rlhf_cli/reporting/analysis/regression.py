"""Least squares with fixed effects, and a test of one further column. Shapes: N responses, K columns."""

from __future__ import annotations

import math
from collections.abc import Hashable, Iterable, Sequence
from statistics import NormalDist
from typing import NamedTuple

import numpy as np

from rlhf_cli.reporting.analysis.phrases import PhraseIndex

ALPHA = 0.025  # the chance of any false finding, for favored traits and again for changed ones
MIN_EXPLAINED = 0.002  # of the variance. With enough responses, even the error of the fit to length is significant.
NUM_SWEEPS = 30  # that remove the means of two factors in turn


def z_limit(num_tests: int) -> float:
    """The two-sided threshold with Bonferroni's correction."""
    return NormalDist().inv_cdf(1 - ALPHA / 2 / num_tests)


def numbered(keys: Iterable[Hashable]) -> np.ndarray:
    """Number the distinct keys from 0, in the order of their first occurrence."""
    numbers: dict[Hashable, int] = {}
    return np.array([numbers.setdefault(key, len(numbers)) for key in keys], np.int64)


class Design:
    """Which responses are compared with each other.

    Args:
        factors: (N,) each; the mean of every level is removed. The levels of the first are consecutive.
        keep_mask: (N,) True for the responses that count.
        clusters: (N,) equal for responses that are not independent; None if all are.
    """

    def __init__(self, factors: Sequence[np.ndarray], keep_mask: np.ndarray, clusters: np.ndarray | None = None):
        self.factors = factors
        self.keep_mask = keep_mask
        self.clusters = clusters
        sizes = [np.bincount(factor, keep_mask) for factor in factors]
        self.sizes = [np.maximum(size, 1) for size in sizes]
        self.freedom = int(keep_mask.sum()) - sum(np.count_nonzero(size) for size in sizes) + len(factors) - 1
        # Centering shrinks the variance by (n - 1) / n in a level of n responses, and levels differ in size.
        self.inflation = np.ones(len(keep_mask))
        for factor, size in zip(factors, self.sizes, strict=True):
            self.inflation *= (size / np.maximum(size - 1, 1))[factor]

    def center(self, values: np.ndarray) -> np.ndarray:
        """Remove the fixed effects from values (N,). Responses that do not count get 0."""
        values = np.where(self.keep_mask, values, 0.0)
        for _ in range(NUM_SWEEPS if len(self.factors) > 1 else 1):
            for factor, sizes in zip(self.factors, self.sizes, strict=True):
                values = values - (np.bincount(factor, values) / sizes)[factor] * self.keep_mask
        return values

    def variation(self, index: PhraseIndex) -> np.ndarray:
        """(P,) the sum of squares of each phrase's column, within the levels of the first factor."""
        if not len(index):
            return np.zeros(0)
        levels = self.factors[0].astype(np.int32)[index.rows]
        is_first = np.concatenate([[True], levels[1:] != levels[:-1]])
        is_first[index.offsets[:-1]] = True
        starts = np.flatnonzero(is_first)
        counts = np.add.reduceat(self.keep_mask[index.rows], starts, dtype=np.float32)
        squares = counts * (1 - counts / self.sizes[0].astype(np.float32)[levels[starts]])
        return np.add.reduceat(squares, np.searchsorted(starts, index.offsets[:-1]))


class Effect(NamedTuple):
    """slope: the change of the target per unit of a column. explained: a fraction of the target's variance."""

    slope: float
    z: float
    explained: float

    def is_significant(self, limit: float) -> bool:
        return abs(self.z) > limit and self.explained >= MIN_EXPLAINED


class Regression:
    """The fit of a target to columns that are added one by one. All columns must be centered by the design."""

    def __init__(self, design: Design, target: np.ndarray, columns: Iterable[np.ndarray] = ()):
        self.design = design
        self.residual = design.center(target)
        self.total = float(self.residual @ self.residual)
        self._basis = np.zeros((0, len(target)))  # orthonormal, (K, N)
        for column in columns:
            self.add(column)

    @property
    def freedom(self) -> int:
        return int(self.design.freedom) - len(self._basis)

    @property
    def unexplained(self) -> float:
        return float(self.residual @ self.residual) / self.total

    def new_part(self, column: np.ndarray) -> np.ndarray:
        """The part of a column that the model's columns do not explain; 0 if that is only rounding."""
        part = column - (self._basis @ column) @ self._basis
        return part if part @ part > 1e-9 * (column @ column) + 1e-12 else np.zeros_like(part)

    def add(self, column: np.ndarray) -> None:
        part = self.new_part(column)
        if part.any():
            unit = part / np.linalg.norm(part)
            self._basis = np.vstack([self._basis, unit])
            self.residual = self.residual - (unit @ self.residual) * unit

    def gains(self, columns: np.ndarray) -> np.ndarray:
        """(K,) the fraction of the variance that each of the columns (K, N) would explain if it were added."""
        squares = np.einsum("kn,kn->k", columns, columns)
        new = squares - np.square(columns @ self._basis.T).sum(1)
        is_new = new > 1e-9 * squares + 1e-12
        return np.square(columns @ self.residual) / np.where(is_new, new, np.inf) / self.total

    def test(self, column: np.ndarray) -> Effect:
        """Test a column that is not in the model.

        The variance is the larger of two estimates. That of shuffling within levels is too small if a rare column
        meets a few outliers. The sandwich estimate is too small if it misses all of them.
        """
        design = self.design
        part = self.new_part(column)
        products = part * self.residual
        if self.freedom < 2 or not products.any():
            return Effect(0.0, 0.0, 0.0)
        inflation = design.inflation * design.freedom / self.freedom
        levels = design.factors[0]
        level_variance = np.bincount(levels, np.square(self.residual)) / design.sizes[0]
        shuffled = (inflation * np.square(part)) @ level_variance[levels]
        if design.clusters is None:
            sandwich = inflation @ np.square(products)
        else:
            sandwich = np.square(np.bincount(design.clusters, products)).sum()
        covariance = float(products.sum())
        slope = covariance / float(part @ part)
        return Effect(slope, covariance / math.sqrt(max(shuffled, sandwich)), slope * covariance / self.total)

    def promising(self, index: PhraseIndex, variation: np.ndarray, count: int) -> list[int]:
        """The phrases that correlate most with the residual; among equals, shorter ones first."""
        strength = np.square(index.sums(self.residual)) / np.maximum(variation, 1.0)
        return np.argsort(-strength.astype(np.float32), kind="stable")[:count].tolist()


def hinges(values: np.ndarray, count: int) -> list[np.ndarray]:
    """Columns whose combinations are piecewise linear in values (N,), with knots at `count` quantiles."""
    knots = np.unique(np.quantile(values, np.arange(count) / count, method="lower"))
    return [np.maximum(values - knot, 0) for knot in knots]
