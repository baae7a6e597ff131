"""Measure how much of an adapter survives the rounding of merged weights.

A change below half the spacing of bf16, 0.2% to 0.4% of a weight, is lost in rounding to the nearest value. The
adapters of short RL runs are that small. An unmerged adapter in bf16 loses about as much, when its output is added to
the base's rounded one. Merged copies for generation therefore match the trainer, and must not be rounded more finely.
"""

from __future__ import annotations

from dataclasses import dataclass

from torch import Tensor

from rlhf_cli.common.notices import notify

MIN_KEPT_FRACTION = 0.9
KEPT_FRACTION = "kept_fraction"  # the metric's name
CHUNK_SIZE = 2**16  # elements: temporaries stay in the CPU's cache, and below the size that malloc maps anew


@dataclass
class KeptChange:
    """The projection of the rounded change of some weights onto their exact change.

    Attributes:
        is_idle: The adapter changes neither these weights nor any others.
    """

    product: float = 0.0
    squared_norm: float = 0.0
    is_idle: bool = False

    def add(self, base: Tensor, exact: Tensor, rounded: Tensor) -> None:
        """Count one weight: before the merge, after it, and after rounding. All have the same shape."""
        chunks = (weight.detach().flatten().split(CHUNK_SIZE) for weight in (base, exact, rounded))
        for old, new, stored in zip(*chunks, strict=True):
            change = new - old
            stored_change = stored.to(change.dtype) - old.to(stored.dtype)
            self.product += float(change.dot(stored_change))
            self.squared_norm += float(change.dot(change))

    @property
    def fraction(self) -> float | None:
        """The kept fraction, or None if none of these weights has changed."""
        return self.product / self.squared_norm if self.squared_norm else None


def warn_of_lost_change(fraction: float | None, adapter: str, advice: str) -> None:
    """Warn if a merge has kept too small a fraction of an adapter."""
    if fraction is not None and fraction < MIN_KEPT_FRACTION:
        problem = f"the merged weights keep only {fraction:.1%} of the adapter {adapter}, and rounding removes the rest"
        caveat = "Then evaluate it again, since the adapter can have a stronger effect than in a bf16 run"
        notify("rounded_adapter", f"{problem}. {advice}. {caveat}", subject=adapter)
