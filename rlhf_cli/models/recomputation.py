"""The value of model.gradient_checkpointing that a memory plan has chosen, under which short passes recompute less."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple


class PassLimit(NamedTuple):
    """A pass of at most so many tokens fits if this fraction of the blocks is recomputed."""

    tokens: int
    fraction: float


class PlannedRecomputation(float):
    """The fraction of the blocks that the largest pass recomputes.

    Attributes:
        limits: For lower fractions, ascending. Within them, no pass needs more memory than the largest one.
    """

    limits: tuple[PassLimit, ...]

    def __new__(cls, fraction: float, limits: Sequence[PassLimit] = ()) -> PlannedRecomputation:
        planned = super().__new__(cls, fraction)
        planned.limits = tuple(limits)
        return planned

    def fraction_for(self, num_tokens: int) -> float:
        """Return the lowest fraction with which a pass fits."""
        return next((limit.fraction for limit in self.limits if num_tokens <= limit.tokens), float(self))


def planned_recomputation(gradient_checkpointing: object) -> PlannedRecomputation | None:
    """Return the value in a planned config, or None if all passes recompute the same blocks."""
    return gradient_checkpointing if isinstance(gradient_checkpointing, PlannedRecomputation) else None
