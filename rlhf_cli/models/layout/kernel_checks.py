"""Compare a fast attention kernel with the formula, on the device and with the heads that it is about to be used for.

A check needs no communication, and its fallback changes no collective, so each rank decides for itself.

Shapes: N queries, M keys; H query heads, K key/value heads, D head width.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from rlhf_cli.common.notices import notify
from rlhf_cli.models.memory.errors import is_memory_error

MAX_FLASH_WIDTH = 256
FLASH_ALIGNMENT = 8
FLASH_CAPABILITY = (8, 0)  # Ampere
# The largest accepted error of a token, relative to the root mean square of all tokens. In bf16, rounding gives about
# 0.02, and a window that is off by one key or a missed boundary more than 1.
TOLERANCE = 1e-4
LOW_PRECISION_TOLERANCE = 0.15


@dataclass
class FastKernels:
    """The state of this process, which training/run/model/attention.py sets.

    Attributes:
        are_allowed: model.varlen_attention.
    """

    are_allowed: bool = True


fast_kernels = FastKernels()


class Heads(NamedTuple):
    """What decides whether a kernel applies to an attention layer."""

    device: torch.device
    dtype: torch.dtype
    num_queries: int
    num_keys: int
    key_width: int
    value_width: int

    @classmethod
    def of(cls, query: Tensor, key: Tensor, value: Tensor) -> Heads:
        """From tensors whose second dimension holds the heads."""
        return cls(query.device, query.dtype, query.shape[1], key.shape[1], key.shape[-1], value.shape[-1])

    def suit_flash(self) -> bool:
        if self.device.type != "cuda" or torch.cuda.get_device_capability(self.device) < FLASH_CAPABILITY:
            return False
        is_aligned = self.key_width % FLASH_ALIGNMENT == 0
        return self.dtype.itemsize == 2 and is_aligned and self.key_width == self.value_width <= MAX_FLASH_WIDTH


def passes(
    name: str,
    kernel: Callable[..., Tensor],
    heads: Heads,
    num_queries: Sequence[int],
    num_keys: Sequence[int],
    window: int | None = None,
    has_backward: bool = True,
    has_sinks: bool = False,
    softcap: float | None = None,
) -> bool:
    """Whether a kernel's output and gradients follow the formula for sequences of these lengths.

    Args:
        kernel: Takes queries (N, H, D), keys and values (M, K, D) and `scale=`, and returns (N, H, D).
        has_sinks: It takes attention sinks (1, H, 1) after the values.
    """
    scale = 0.7 * heads.key_width**-0.5  # not the default, which a kernel that ignores it would use
    formula = partial(_by_formula, num_queries=num_queries, num_keys=num_keys, window=window, scale=scale, cap=softcap)
    # The first use may be inside a checkpointed block, whose hooks must not see what is saved here.
    own_hooks = torch.autograd.graph.saved_tensors_hooks(Tensor.detach, Tensor.detach)
    with torch.inference_mode(False), torch.enable_grad(), own_hooks:
        *states, weights = _random_states(heads, sum(num_queries), sum(num_keys))
        if has_sinks:
            states.append(torch.linspace(-1, 3, heads.num_queries).view(1, -1, 1).to(heads.device, heads.dtype))
        try:
            expected = _with_gradients(formula, [part.float() for part in states], weights.float(), has_backward)
            found = _with_gradients(partial(kernel, scale=scale), states, weights, has_backward)
        except Exception as failure:  # a kernel that is built on first use fails with the errors of its tools
            if is_memory_error(failure):
                raise
            notify("slow_path", f"{name} does not run here ({failure}), so a slower kernel is used", subject=name)
            return False
    error = float(torch.stack([_error(*pair) for pair in zip(found, expected, strict=True)]).max())
    if error < (TOLERANCE if heads.dtype.itemsize >= 4 else LOW_PRECISION_TOLERANCE):
        return True
    problem = f"{name} differs from plain attention here (relative error {error:.2g})"
    notify("slow_path", f"{problem}, so a slower kernel is used", subject=name)
    return False


def _random_states(heads: Heads, num_queries: int, num_keys: int) -> list[Tensor]:
    """Queries, keys, values and the gradient of the output. The global random state stays as it is."""
    generator = torch.Generator().manual_seed(0)
    shapes = [
        (num_queries, heads.num_queries, heads.key_width),
        (num_keys, heads.num_keys, heads.key_width),
        (num_keys, heads.num_keys, heads.value_width),
        (num_queries, heads.num_queries, heads.value_width),
    ]
    return [torch.randn(shape, generator=generator).to(heads.device, heads.dtype) for shape in shapes]


def _with_gradients(
    attend: Callable[..., Tensor], states: list[Tensor], weights: Tensor, has_backward: bool
) -> list[Tensor]:
    if not has_backward:
        return [attend(*states)]
    inputs = [part.detach().requires_grad_() for part in states]
    output = attend(*inputs)
    return [output.detach(), *torch.autograd.grad(output, inputs, weights)]


def _by_formula(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    sinks: Tensor | None = None,
    *,
    num_queries: Sequence[int],
    num_keys: Sequence[int],
    window: int | None,
    scale: float,
    cap: float | None,
) -> Tensor:
    repeats = query.shape[1] // key.shape[1]
    keys = key.repeat_interleave(repeats, dim=1).split(list(num_keys))
    values = value.repeat_interleave(repeats, dim=1).split(list(num_keys))
    outputs = []
    for own_query, own_key, own_value in zip(query.split(list(num_queries)), keys, values, strict=True):
        positions = torch.arange(len(own_key), device=query.device)
        distance = positions[-len(own_query) :, None] - positions
        is_hidden = (distance < 0) | (distance >= (window or len(own_key)))
        scores = scale * torch.einsum("nhd,mhd->hnm", own_query, own_key)
        scores = scores if cap is None else cap * (scores / cap).tanh()
        scores = scores.masked_fill(is_hidden, -torch.inf)
        if sinks is not None:
            scores = torch.cat([scores, sinks.transpose(0, 1).expand(-1, len(own_query), 1)], dim=-1)
        outputs.append(torch.einsum("hnm,mhd->nhd", scores.softmax(-1)[..., : len(own_key)], own_value))
    return torch.cat(outputs)


def _error(found: Tensor, expected: Tensor) -> Tensor:
    errors = (found.float() - expected).square().sum(dim=(1, 2))
    return (errors.max() / expected.square().sum(dim=(1, 2)).mean()).sqrt()
