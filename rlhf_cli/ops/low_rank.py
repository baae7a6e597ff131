"""A frozen linear layer with a LoRA adapter, in fewer passes over memory than PEFT's.

PEFT scales the adapter's wide output and its gradient in passes of their own, and adds two gradients of the input. The
output rounds exactly as PEFT's, since a policy and its reference may each take either path.

Shapes: N rows, I input width, O output width, R rank.
"""

from __future__ import annotations

import math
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
        low = F.linear(hidden, down)
        output = F.linear(hidden, weight, bias)
        if scale >= 1 and math.frexp(scale)[0] == 0.5:  # a power of two rounds nothing, unless it underflows
            output.add_(F.linear(low, up), alpha=scale)
        else:
            output.add_(F.linear(low, up).mul_(scale))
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
            (rows.T @ low.reshape(-1, len(down))).mul_(ctx.scale) if needs[2] else None,
            None,
            None,
            None,
        )
