"""Means with their standard errors, and Student's t. It imports neither numpy nor torch.

Fewer than two independent values have no standard error. It is then None, its metric is omitted, and no difference
counts as significant.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Hashable, Iterable, Mapping, Sequence
from statistics import fmean, variance
from typing import Any, NamedTuple

Z_95 = 1.959964  # the normal quantile of a two-sided 95% interval
CLEAR_ERRORS = 3.3  # chance exceeds it once in 2,000 times, so ten such tests fail one run in 200
FEWEST_CLEAR = 8  # values; a few binary ones often all agree by chance, and then have no spread
ROUNDING = 1e-9  # if a single value is not 0, the mean equals its standard error


class Mean(NamedTuple):
    """The mean of `num_values` independent values, which is NaN if there are none, and its standard error."""

    mean: float
    stderr: float | None
    num_values: int

    def exceeds(self, num_errors: float) -> bool:
        """Return whether the mean is positive by more than this many standard errors."""
        return self.stderr is not None and self.mean > num_errors * self.stderr + ROUNDING

    @property
    def is_clear(self) -> bool:
        """Whether the mean is positive by enough to fail a run."""
        return self.num_values >= FEWEST_CLEAR and self.exceeds(t_quantile(CLEAR_ERRORS, self.num_values))

    def metrics(self, name: str) -> dict[str, float]:
        """Return the metrics NAME and NAME_stderr, as far as they exist."""
        metrics = {name: self.mean} if self.num_values else {}
        return metrics if self.stderr is None else metrics | {f"{name}_stderr": self.stderr}


def mean_of(values: Iterable[float | None], ddof: int = 1) -> Mean:
    """Average independent values, skipping the missing ones (None or NaN).

    Args:
        ddof: 1 applies Bessel's correction. Accuracies use 0, which gives the binomial error √(p(1 - p)/N).
    """
    known = [float(value) for value in values if value is not None and not math.isnan(value)]
    return ratio_of(known, [1.0] * len(known), ddof)


def ratio_of(sums: Sequence[float], sizes: Sequence[float], ddof: int = 1) -> Mean:
    """Average items that are independent only between clusters, such as the tokens of responses.

    The error is that of a ratio of two sums (the delta method; Liang and Zeger 1986).

    Args:
        sums: The sum of each cluster's items.
        sizes: The number, or the total weight, of each cluster's items.
    """
    count = len(sums)
    total_size = sum(sizes)
    mean = sum(sums) / total_size if total_size else math.nan
    if count < 2:
        return Mean(mean, None, count)
    residuals = [total - mean * size for total, size in zip(sums, sizes, strict=True)]
    squares = sum(residual * residual for residual in residuals)
    return Mean(mean, math.sqrt(squares * count / (count - ddof)) / total_size, count)


def accuracy_of(correct: Iterable[float], prompts: Iterable[Hashable]) -> Mean:
    """Average the accuracies of rows, with a standard error that counts their distinct prompts."""
    sums: defaultdict[Hashable, float] = defaultdict(float)
    sizes: defaultdict[Hashable, int] = defaultdict(int)
    for value, prompt in zip(correct, prompts, strict=True):
        sums[prompt] += float(value)
        sizes[prompt] += 1
    return ratio_of(list(sums.values()), list(sizes.values()), ddof=0)


def mean_over_seeds(by_seed: Sequence[Mapping[Any, float]]) -> Mean | None:
    """Average the gains of several seeds on the prompts that all have (crossed random effects); None without two.

    The variance of the prompts' means holds the effect of the prompts and the residual noise. That of the seeds' means
    holds this noise again, so only its excess is added. `num_values` is one more than the degrees of freedom
    (Satterthwaite 1946), rounded down: they are few if the error comes mostly from a few seeds.
    """
    prompts = [prompt for first in by_seed[:1] for prompt in first if all(prompt in gains for gains in by_seed)]
    num_seeds = len(by_seed)
    num_prompts = len(prompts)
    if num_prompts < 2:
        return None
    seed_means = [fmean(gains[prompt] for prompt in prompts) for gains in by_seed]
    prompt_means = {prompt: fmean(gains[prompt] for gains in by_seed) for prompt in prompts}
    mean = fmean(seed_means)
    of_prompts = variance(prompt_means.values()) / num_prompts
    of_seeds = 0.0
    if num_seeds > 1:
        squares = sum(
            (gains[prompt] - seed_mean - prompt_means[prompt] + mean) ** 2
            for gains, seed_mean in zip(by_seed, seed_means, strict=True)
            for prompt in prompts
        )
        residual = squares / ((num_seeds - 1) * (num_prompts - 1))
        of_seeds = max(0.0, variance(seed_means) - residual / num_prompts) / num_seeds
    total = of_prompts + of_seeds
    if of_seeds <= ROUNDING * total:
        return Mean(mean, math.sqrt(total), num_prompts)
    freedom = total**2 / (of_prompts**2 / (num_prompts - 1) + of_seeds**2 / (num_seeds - 1))
    return Mean(mean, math.sqrt(total), min(num_prompts, int(freedom + ROUNDING) + 1))


def stderr_from_std(std: float, count: int) -> float | None:
    """Return the standard error of a mean from the population standard deviation of its values."""
    return std / math.sqrt(count - 1) if count > 1 else None


def padded_stderr(fraction: float, count: float) -> float:
    """Return the standard error of a fraction with two more successes and failures (Agresti and Coull 1998)."""
    padded = (fraction * count + 2) / (count + 4)
    return math.sqrt(padded * (1 - padded) / (count + 4))


def t_quantile(z: float, count: int) -> float:
    """Return the quantile of Student's t for a mean of `count` values that matches the normal quantile `z` >= 0.

    It is exact up to 3 values, and then a Cornish-Fisher expansion (Abramowitz and Stegun, 26.7.5): within 0.2% at
    z = 2, and from 8 values on also at z = 3.
    """
    tail = math.erfc(z / math.sqrt(2))  # both sides
    if count < 2 or not tail:
        return math.inf
    if count == 2:
        return 1 / math.tan(math.pi * tail / 2)
    if count == 3:
        return (1 - tail) * math.sqrt(2 / (tail * (2 - tail)))
    terms = (
        (z**3 + z) / 4,
        (5 * z**5 + 16 * z**3 + 3 * z) / 96,
        (3 * z**7 + 19 * z**5 + 17 * z**3 - 15 * z) / 384,
        (79 * z**9 + 776 * z**7 + 1482 * z**5 - 1920 * z**3 - 945 * z) / 92160,
    )
    return z + sum(term / (count - 1) ** power for power, term in enumerate(terms, 1))
