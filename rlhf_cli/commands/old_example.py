"""The functions that examples/overoptimization imported in releases 0.5.0 to 0.7.0, from modules that lack them now.

compat/moved.py gives this module for `report.gains` and `rl.evaluation.gain_limit`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from types import SimpleNamespace
from typing import Any

from rlhf_cli.common.stats.means import mean_over_seeds
from rlhf_cli.training.rl.evaluation.gain_limit import find_excesses

__all__ = ["find_excess", "find_excesses", "mean_and_error"]


def mean_and_error(gains: Sequence[Sequence[float]]) -> tuple[float, float | None]:
    """Return the mean of the gains of S seeds on N prompts, shape (S, N), and its standard error."""
    found = mean_over_seeds([dict(enumerate(row)) for row in gains])
    assert found is not None, "it needs two prompts"
    return found.mean, found.stderr


def find_excess(
    evaluations: Sequence[Any],
    weights: Mapping[str, float],
    limit: float,
    kl_budget: float,
    tolerance: float = 0.0,
    admits_nearest: bool = True,
) -> SimpleNamespace | None:
    """Return the first of `find_excesses`, with `last_candidate`: the last iteration that may become the result."""
    current = [{"tiers": {}} | evaluation for evaluation in evaluations]
    excess = next(find_excesses(current, weights, limit, kl_budget, tolerance, admits_nearest), None)
    if excess is None:
        return None
    earlier = [evaluation["iteration"] for evaluation in evaluations if evaluation["iteration"] < excess.iteration]
    return SimpleNamespace(**excess._asdict(), last_candidate=excess.iteration if excess.is_nearest else earlier[-1])
