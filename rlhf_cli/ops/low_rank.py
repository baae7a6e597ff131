"""A frozen linear layer with a LoRA adapter, whose products add to their result in place.

PEFT stores the adapter's output, scales it and adds it in separate passes over memory, and again for the gradient.

Shapes: N rows, I input width, O output width, R rank.
"""

from __future__ import annotations

from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor


def adapted_linear(
    hidden: Tensor, down: Tensor, up: Tensor, weight: Tensor, bias: Tensor | None = None, *, scale: float
) -> Tensor:
    """As `adapted_formula`. weight (O, I) and bias (O,) get no gradient."""
    return _AdaptedLinear.apply(hidden, down, up, weight, bias, scale)


def adapted_formula(
    hidden: Tensor, down: Tensor, up: Tensor, weight: Tensor, bias: Tensor | None = None, *, scale: float
) -> Tensor:
    """hidden (..., I) -> (..., O), with LoRA's matrices A = down (R, I) and B = up (O, R)."""
    return F.linear(hidden, weight, bias) + F.linear(F.linear(hidden, down), up) * scale


class _AdaptedLinear(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, hidden: Tensor, down: Tensor, up: Tensor, weight: Tensor, bias: Tensor | None, scale: float
    ) -> Tensor:
        low = hidden.reshape(-1, hidden.shape[-1]) @ down.T
        # The layer's own product comes first, so that a new adapter leaves its output exactly as it is.
        output = F.linear(hidden, weight, bias).contiguous()
        output.view(-1, len(weight)).addmm_(low, up.T, alpha=scale)
        ctx.save_for_backward(hidden, low, down, up, weight)
        ctx.scale = scale
        return output.detach()  # autograd forbids in-place changes to a Function's view

    @staticmethod
    def backward(ctx: Any, *upstream: Tensor) -> Any:
        hidden, low, down, up, weight = ctx.saved_tensors
        needs = ctx.needs_input_grad
        rows = upstream[0].reshape(-1, len(weight))
        of_low = (rows @ up).mul_(ctx.scale)
        return (
            (of_low @ down).addmm_(rows, weight).view(hidden.shape) if needs[0] else None,
            of_low.T @ hidden.reshape(-1, hidden.shape[-1]) if needs[1] else None,
            (rows.T @ low).mul_(ctx.scale) if needs[2] else None,
            None,
            None,
            None,
        )
