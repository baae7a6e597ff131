"""Sums, means and whitening over kept entries.

Shapes: values and keep_mask have the same shape, (B, T) for tokens; keep_mask is bool, True = a real token.
Values at dropped positions never matter, not even nan.
"""

from __future__ import annotations

import torch
from torch import Tensor


def masked_sum(values: Tensor, keep_mask: Tensor, dim: int | None = None) -> Tensor:
    """Σ of the kept values: a scalar, or without axis `dim`."""
    kept = values.where(keep_mask, 0.0)
    return kept.sum() if dim is None else kept.sum(dim)


def masked_mean(values: Tensor, keep_mask: Tensor) -> Tensor:
    """Mean of the kept values, a scalar; 0 where nothing is kept."""
    return masked_sum(values, keep_mask) / keep_mask.count_nonzero().clamp(min=1)


def masked_variance(values: Tensor, keep_mask: Tensor) -> float:
    """Biased variance of the kept values, on the CPU; 0 where nothing is kept."""
    kept = torch.from_numpy(values.numpy()[keep_mask.numpy()]).double()  # torch would list the indices first
    return float((kept - kept.mean()).square().mean()) if len(kept) else 0.0


def whiten(values: Tensor, keep_mask: Tensor, divisor: float, shift_mean: bool = True) -> Tensor:
    """(values − mean) / divisor over the kept entries, the same shape; 0 where dropped.

    shift_mean=False adds the mean back afterwards.
    """
    wide = values.double()  # fp32 loses digits when |mean| >> std
    mean = masked_mean(wide, keep_mask)
    whitened = wide - mean
    whitened /= divisor
    if not shift_mean:
        whitened = whitened + mean
    return whitened.to(values.dtype).where(keep_mask, 0.0)


def kept_indices(mask: Tensor, device: torch.device) -> Tensor:
    """The flat indices (N,) of the kept positions, on `device`. Only a mask on the CPU takes no wait."""
    return mask.flatten().nonzero()[:, 0].to(device, non_blocking=True)
