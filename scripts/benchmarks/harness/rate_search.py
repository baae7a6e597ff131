"""Find the learning rate with which a program reaches its target soonest."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence

from harness.race import Trial

FACTOR = 2


def search(run: Callable[[float, float], Trial], rates: Sequence[float], max_extensions: int) -> dict[float, Trial]:
    """Try the rates, and extend their grid until the best one is inside it.

    Args:
        run: Runs a trial with a rate, and abandons it after a number of seconds.
        rates: The initial grid, in the order to try.
        max_extensions: The maximum number of further rates.

    Returns:
        The trial of each rate, in the order tried.
    """
    trials: dict[float, Trial] = {}

    def attempt(rate: float) -> None:
        best = best_rate(trials)
        trials[rate] = run(rate, math.inf if best is None else trials[best].seconds)

    for rate in dict.fromkeys(rates):
        attempt(rate)
    for _ in range(max_extensions):
        if (extension := next_rate(trials)) is None:
            break
        attempt(extension)
    return trials


def best_rate(trials: Mapping[float, Trial]) -> float | None:
    """Return the rate that arrived soonest, or None if none arrived."""
    arrived = [rate for rate, trial in trials.items() if trial.has_arrived]
    return min(arrived, key=lambda rate: trials[rate].seconds, default=None)


def next_rate(trials: Mapping[float, Trial]) -> float | None:
    """Return the rate beyond the edge that has the best one, or None if the best one is inside the grid."""
    best = best_rate(trials)
    higher = max(trials) * FACTOR
    lower = min(trials) / FACTOR
    if best is None:  # the rates may be too low or too high, so alternate
        return higher if len(trials) % 2 else lower
    if best == max(trials):
        return higher
    return lower if best == min(trials) else None
