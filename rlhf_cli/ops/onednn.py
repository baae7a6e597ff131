"""fp32 matrix products through oneDNN, for CPUs on which torch's own choice is slower.

torch multiplies fp32 with MKL. On AMD, that does not use AVX-512, is slow for a weight as large as an output head, and
gains nothing from a second thread on the few rows of a decoding step.
"""

from __future__ import annotations

from functools import cache
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

MIN_WIDTH = 128  # narrower products, such as an adapter's, do not repay oneDNN's reordering


def is_faster(device: torch.device, dtype: torch.dtype, *widths: int) -> bool:
    """Whether to use oneDNN for a head or a decoding step. Nothing is timed, so a resumed run rounds as before."""
    return device.type == "cpu" and dtype == torch.float32 and min(widths) >= MIN_WIDTH and _amd_vectors() is not None


def trains_faster(device: torch.device, dtype: torch.dtype, *widths: int) -> bool:
    """Whether to use oneDNN for the forward and backward passes of any linear layer."""
    return is_faster(device, dtype, *widths) and _amd_vectors() == "AVX512"


@cache
def _amd_vectors() -> str | None:
    """Return the vector instructions of an AMD CPU that oneDNN can use, or None."""
    vectors = torch.backends.cpu.get_cpu_capability()
    if not torch.backends.mkldnn.is_available() or vectors not in ("AVX2", "AVX512"):
        return None
    return vectors if "AuthenticAMD" in Path("/proc/cpuinfo").read_text(encoding="utf-8") else None


def product(rows: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
    """rows (..., K) @ weight (N, K)ᵀ + bias (N,), without a gradient."""
    if rows.numel() == 0:
        return torch.nn.functional.linear(rows, weight, bias)
    return torch.ops.mkldnn._linear_pointwise(rows, weight, bias, "none", [], "")


def linear(hidden: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
    """As torch.nn.functional.linear."""
    return _Linear.apply(hidden, weight, bias)


class _Linear(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, hidden: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
        ctx.save_for_backward(hidden if ctx.needs_input_grad[1] else None, weight)
        return product(hidden, weight, bias).detach()  # autograd forbids in-place changes to a Function's view

    @staticmethod
    def backward(ctx: Any, *upstream: Tensor) -> Any:
        hidden, weight = ctx.saved_tensors
        needs = ctx.needs_input_grad
        rows = upstream[0].reshape(-1, weight.shape[0])
        return (
            product(upstream[0], weight.T) if needs[0] else None,
            product(rows.T, hidden.reshape(-1, weight.shape[1]).contiguous().T) if needs[1] else None,
            rows.sum(0) if needs[2] else None,
        )
