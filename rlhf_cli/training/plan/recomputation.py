"""Find how many tokens a pass may have if it recomputes fewer blocks than the largest planned one."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Sequence
from typing import NamedTuple

from rlhf_cli.models.memory.estimate import TrainingMemory
from rlhf_cli.models.recomputation import PassLimit, PlannedRecomputation
from rlhf_cli.training.plan import fit


class LargestPass(NamedTuple):
    """A trained model's largest pass, which has the tokens of `num_rows` rows of `length`."""

    memory: TrainingMemory
    num_rows: float
    length: int

    def most_tokens(self, fraction: float, planned_fraction: float, excess_bytes: float) -> int:
        """Return the most tokens with which a pass at `fraction` needs no more than this one, less `excess_bytes`."""
        available = self._bytes(self.num_rows, planned_fraction) - excess_bytes

        def is_too_large(num_tokens: int) -> bool:
            return self._bytes(num_tokens / self.length, fraction) > available

        return bisect_left(range(1, math.ceil(self.num_rows * self.length) + 1), True, key=is_too_large)

    def _bytes(self, num_rows: float, fraction: float) -> float:
        """Without the vision tower, whose memory does not fall with the tokens of text."""
        sizes = self.memory.estimate(num_rows, fraction).device
        return fit.with_margin({purpose: sizes[purpose] for purpose in ("activations", "head")})


def plan_recomputation(
    passes: Sequence[LargestPass], fraction: float, num_blocks: int, excess_bytes: float = 0.0
) -> PlannedRecomputation:
    """Return the limits that hold for all trained models, whose largest passes recompute this fraction.

    Args:
        excess_bytes: By how much these passes exceed the memory that a plan may fill. Such a run can still succeed if
            its sequences stay shorter.
    """
    lower = [count / num_blocks for count in range(num_blocks) if count / num_blocks < fraction]
    limits = [
        PassLimit(min(largest.most_tokens(own, fraction, excess_bytes) for largest in passes), own) for own in lower
    ]
    return PlannedRecomputation(fraction, tuple(limit for limit in limits if limit.tokens))
