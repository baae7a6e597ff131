"""A policy's gain over the initial one on each prompt, for a run's closing lines and for the ranking of runs."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TypeVar

Key = TypeVar("Key")


def prompt_gains(
    before: Mapping[Key, tuple[float, float]], after: Mapping[Key, tuple[float, float]]
) -> dict[Key, float]:
    """Subtract the scores of the prompts that have one in both evaluations.

    Responses that rank last lie just below their evaluation's worst one. If the initial policy's followed a later
    floor, a single very bad response would raise the gain. So they keep their own: two that rank last for the same
    reason tie, and a response of a better tier loses nothing.

    Args:
        before, after: Each response's tier (0 unless it ranks last) and score.
    """
    gains = {}
    for key in (key for key in after if key in before):
        old_tier, old = before[key]
        tier, new = after[key]
        if tier == old_tier > 0:
            gains[key] = 0.0
        else:
            gains[key] = max(new - old, 0.0) if tier < old_tier else new - old
    return gains
