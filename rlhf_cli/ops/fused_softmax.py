"""The softmax work of the output head as two compiled kernels, which keep no tensor of probabilities.

Shapes: C rows, V vocabulary. Logits of -inf are allowed, except at a target.
"""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor

from rlhf_cli.ops.compiler import run_compiled


class Softmax(NamedTuple):
    """Per row, (C,) in fp32: the target's log-probability, the log of the partition function, and the entropy."""

    picked: Tensor
    normaliser: Tensor
    entropy: Tensor


class RowWeights(NamedTuple):
    """The gradients, (C,) each, of the target's log-probability and of the entropy."""

    of_picked: Tensor
    of_entropy: Tensor


def softmax_statistics(logits: Tensor, targets: Tensor) -> Softmax:
    """Of logits (C, V) and targets (C,)."""
    return Softmax(*run_compiled(_statistics, logits, targets[:, None]))


def logit_gradient(
    logits: Tensor,
    targets: Tensor,
    normaliser: Tensor,
    entropy: Tensor,
    weights: RowWeights,
    inverse_cap: float,
    dtype: torch.dtype,
) -> Tensor:
    """The gradient (C, V) of the logits before their softcap, in `dtype`.

    Args:
        inverse_cap: 1 / the largest value that a softcap leaves the logits; 0 without one.
    """
    # As columns of a tensor, so that other values need no other kernel.
    columns = torch.stack([normaliser, entropy, *weights, torch.full_like(entropy, inverse_cap)], -1)
    return run_compiled(_gradient, logits, targets[:, None].int(), columns, dtype)


def _statistics(logits: Tensor, index: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    wide = logits.float()
    largest = wide.amax(-1, keepdim=True)
    shifted = wide - largest
    mass = shifted.exp()
    total = mass.sum(-1)
    log_total = total.log()
    entropy = log_total - torch.where(mass > 0, mass * shifted, 0.0).sum(-1) / total
    picked = (logits.gather(-1, index).float() - largest).squeeze(-1) - log_total
    return picked, largest.squeeze(-1) + log_total, entropy


def _gradient(logits: Tensor, index: Tensor, columns: Tensor, dtype: torch.dtype) -> Tensor:
    normaliser, entropy, of_picked, of_entropy, inverse_cap = columns.split(1, -1)
    wide = torch.where(logits == -torch.inf, 0.0, logits.float())  # 0 · inf = 0 below
    p = (logits.float() - normaliser).exp()
    is_target = torch.arange(logits.shape[-1], dtype=index.dtype, device=logits.device) == index
    # d log p[target] / d logits = onehot − p, and d entropy / d logits = −p (log p + entropy).
    grad = torch.where(is_target, of_picked, 0.0) - p * (of_picked + of_entropy * (wide - normaliser + entropy))
    return (grad * (1 - (wide * inverse_cap).square())).to(dtype)
