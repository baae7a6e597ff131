"""Rules that compare the evaluations of a run, prompt by prompt: which policy to keep, and when to raise an alarm.

All evaluations of a run have the same prompts, so the error of a comparison is that of the paired differences.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple, TypedDict

import numpy as np

from rlhf_cli.schema.stages.rl import MIN_PROMPTS

ROUNDING = 1e-9  # if a single prompt differs, the mean difference equals its standard error


class Evaluation(TypedDict):
    """The results of one evaluation by prompt, as checkpoints store them.

    Attributes:
        iteration: After which it ran.
        values: By measure ("reward", "reward/NAME", "score", "kl"), one for each prompt; None where there is none.
            The metric eval_MEASURE is their mean, but eval_reward also fills in the missing ones.
        crashed: The indices of the prompts whose episode crashed.
    """

    iteration: int
    values: dict[str, list[float | None]]
    crashed: list[int]


class Difference(NamedTuple):
    """A mean difference over `num_prompts` prompts, with its standard error."""

    mean: float
    error: float
    num_prompts: int

    def exceeds(self, num_errors: float) -> bool:
        """Whether it is positive by more than this many standard errors. A single prompt has no error, so it is not."""
        return self.num_prompts > 1 and self.mean > num_errors * self.error + ROUNDING

    def __str__(self) -> str:
        return f"{self.mean:.3g} ± {self.error:.2g}"


def difference(first: Evaluation, second: Evaluation, measure: str) -> Difference:
    """Subtract `second` from `first`, on the prompts that have a value in both.

    A crashed episode counts as the lowest value of both evaluations, and at most 0.
    """
    values = np.array([first["values"][measure], second["values"][measure]], np.float64)
    lowest = np.nan_to_num(values).min(initial=0.0)
    values[0, first["crashed"]] = lowest
    values[1, second["crashed"]] = lowest
    pairs = values[0] - values[1]
    pairs = pairs[~np.isnan(pairs)]
    count = len(pairs)
    error = float(pairs.std(ddof=1)) / math.sqrt(count) if count > 1 else math.inf
    return Difference(float(pairs.mean()) if count else 0.0, error, count)


def evaluation_at(evaluations: Sequence[Evaluation], iteration: int | None) -> Evaluation | None:
    return next((evaluation for evaluation in evaluations if evaluation["iteration"] == iteration), None)


def num_scored(evaluation: Evaluation, measure: str) -> int:
    return sum(value is not None for value in evaluation["values"].get(measure, ()))


def is_scored(evaluation: Evaluation, measure: str) -> bool:
    return num_scored(evaluation, measure) > 0


def share_most_prompts(first: Evaluation, second: Evaluation, measure: str) -> bool:
    """Whether both have a score for at least half as many prompts as the one with more scores."""
    most = max(num_scored(evaluation, measure) for evaluation in (first, second))
    return 2 * difference(first, second, measure).num_prompts >= most


def is_above(first: Evaluation, second: Evaluation, measure: str) -> bool:
    """Whether `first` is the better one. If few prompts have both scores and they do not tell, more scores decide."""
    lead = difference(first, second, measure)
    is_clear = lead.exceeds(1.0) or difference(second, first, measure).exceeds(1.0)
    if (is_clear and lead.num_prompts >= MIN_PROMPTS) or share_most_prompts(first, second, measure):
        return lead.mean > 0
    return num_scored(first, measure) > num_scored(second, measure)


def beats_last(evaluations: Sequence[Evaluation], best: Evaluation, measure: str) -> Evaluation | None:
    """Find an evaluation that is above the last one by more than the standard error of their difference.

    Args:
        best: The one whose weights are kept. It is tried first, and stands in for any that is not above it.
    """
    for candidate in (best, *evaluations[:-1]):
        lead = difference(best, candidate, measure)
        is_comparable = lead.num_prompts >= MIN_PROMPTS or share_most_prompts(best, candidate, measure)
        is_covered = is_comparable and lead.num_prompts > 1 and lead.mean >= 0
        if is_covered and difference(candidate, evaluations[-1], measure).exceeds(1.0):
            return candidate
    return None


class Overoptimization(NamedTuple):
    """How far the reward has risen and the source that is not trained on has fallen, since an iteration."""

    iteration: int
    rise: Difference
    fall: Difference


def find_overoptimization(evaluations: Sequence[Evaluation], measure: str, limit: float) -> Overoptimization | None:
    """Find the largest fall of `measure` from an earlier evaluation to the last one, while the reward rose.

    Args:
        limit: The least fall, in standard errors of a normal mean. The reward must rise by one standard error.
    """
    found = []
    for earlier in evaluations[:-1]:
        rise = difference(evaluations[-1], earlier, "reward")
        fall = difference(earlier, evaluations[-1], measure)
        is_clear = fall.num_prompts >= MIN_PROMPTS and fall.exceeds(t_quantile(limit, fall.num_prompts))
        if is_clear and rise.exceeds(1.0):
            found.append(Overoptimization(earlier["iteration"], rise, fall))
    return max(found, key=lambda entry: entry.fall.mean, default=None)


def t_quantile(z: float, count: int) -> float:
    """The quantile of Student's t for a mean of `count` values that matches the normal quantile `z`.

    Cornish-Fisher expansion (Abramowitz and Stegun, 26.7.5).
    """
    freedom = count - 1
    return z + (z**3 + z) / (4 * freedom) + (5 * z**5 + 16 * z**3 + 3 * z) / (96 * freedom**2)
