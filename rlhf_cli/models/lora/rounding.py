"""Round merged weights, and measure how much of an adapter survives that.

A change below half the spacing of bf16, 0.2% to 0.4% of a weight, is lost in rounding to the nearest value. The
adapters of short RL runs are that small.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache

import torch
from torch import Tensor

from rlhf_cli.notices import notify

MIN_KEPT_FRACTION = 0.9
KEPT_FRACTION = "kept_fraction"  # the metric's name
CHUNK_SIZE = 2**20  # elements
SPACING = 2**16  # between two bf16 values, in the bits of fp32
PERIOD = SPACING + 1  # of the rounding offsets; a prime, so that they do not line up with the rows of a matrix
NAN_BITS = 0x7FC00000


@dataclass
class KeptChange:
    """The projection of the rounded change of some weights onto their exact change."""

    product: float = 0.0
    squared_norm: float = 0.0

    def add(self, base: Tensor, exact: Tensor, rounded: Tensor) -> None:
        """Count one weight: before the merge, after it, and after rounding. All have the same shape."""
        chunks = (weight.detach().flatten().split(CHUNK_SIZE) for weight in (base, exact, rounded))
        for old, new, stored in zip(*chunks, strict=True):
            change = new - old
            stored_change = stored.to(change.dtype) - old.to(stored.dtype)
            self.product += float((stored_change * change).sum())
            self.squared_norm += float(change.square().sum())

    @property
    def fraction(self) -> float:
        """The kept fraction, which is 1 if nothing has changed."""
        return self.product / self.squared_norm if self.squared_norm else 1.0


def warn_of_lost_change(fraction: float, adapter: str, advice: str) -> None:
    """Warn if a merge has kept too small a fraction of an adapter."""
    if fraction < MIN_KEPT_FRACTION:
        problem = f"the merged weights keep only {fraction:.1%} of the adapter {adapter}, and rounding removes the rest"
        notify("rounded_adapter", f"{problem}. {advice}", subject=adapter)


def round_unbiased(exact: Tensor, dtype: torch.dtype) -> Tensor:
    """Round stochastically from fp32 to bf16, so that a change of any size is kept on average. Overwrites `exact`.

    The offsets are fixed, so equal weights give equal results on every rank and in every call. Other dtypes are fine
    enough for rounding to the nearest value.
    """
    if (exact.dtype, dtype) != (torch.float32, torch.bfloat16):
        return exact.to(dtype)
    exact = exact.contiguous()
    bits = exact.view(torch.int32).view(-1).clamp_(max=NAN_BITS)  # a larger NaN would overflow to zero
    offsets = _offsets().to(exact.device)
    num_periods, num_left = divmod(len(bits), PERIOD)
    bits[: num_periods * PERIOD].view(num_periods, PERIOD).add_(offsets)
    bits[num_periods * PERIOD :].add_(offsets[:num_left])
    bits.bitwise_and_(-SPACING)
    return exact.to(dtype)


@cache
def _offsets() -> Tensor:
    return torch.randperm(PERIOD, generator=torch.Generator().manual_seed(0), dtype=torch.int32) % SPACING
