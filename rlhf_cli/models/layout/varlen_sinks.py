"""Attention sinks at the speed of flash attention, by the two operations behind torch's `varlen_attn`.

A sink only enlarges the softmax's denominator, so it rescales the output by a function of the scores' log-sum-exp.
Flash attention's backward pass rebuilds the probabilities from the log-sum-exp that it is given. With the enlarged one
and the rescaled output, it therefore returns the exact gradients. `varlen_attn` itself would not do: it silently drops
the gradient of its log-sum-exp.

Shapes: N queries and M keys of all sequences; H query heads, K key/value heads, D head width.
"""

from __future__ import annotations

from functools import cache
from typing import Any

import torch
from torch import Tensor

from rlhf_cli.models.internals.of_torch import varlen_backward, varlen_forward
from rlhf_cli.models.layout import varlen
from rlhf_cli.models.layout.kernel_checks import Heads
from rlhf_cli.models.layout.varlen import AttendVarlen, Spans


def sink_kernel(heads: Heads, window: int | None, scale: float | None, sinks: Tensor) -> AttendVarlen | None:
    """The kernel for sinks (H,), if this device has one that has passed its check."""
    if not (varlen.applies_to(heads) and _is_correct(heads, window is not None)):
        return None

    def attend(query: Tensor, key: Tensor, value: Tensor, spans: Spans) -> Tensor:
        return _attend(query, key, value, sinks[None, :, None], spans, window, scale)

    return attend


@cache
def _is_correct(heads: Heads, has_window: bool) -> bool:
    return varlen.passes_check("torch's varlen attention with sinks", _attend, heads, has_window, has_sinks=True)


def _attend(
    query: Tensor, key: Tensor, value: Tensor, sinks: Tensor, spans: Spans, window: int | None, scale: float | None
) -> Tensor:
    """Queries (N, H, D), keys and values (M, K, D), sinks (1, H, 1) -> (N, H, D)."""
    options = {"is_causal": True, "scale": scale, "window_size": list(varlen.window_size(window, spans))}
    output: Tensor = _WithSinks.apply(query, key, value, sinks[0].float(), spans, options)
    return output


class _WithSinks(torch.autograd.Function):
    """Sinks have the shape (H, 1), and the log-sum-exp (H, N)."""

    @staticmethod
    def forward(
        ctx: Any, query: Tensor, key: Tensor, value: Tensor, sinks: Tensor, spans: Spans, options: dict[str, Any]
    ) -> Tensor:
        is_grouped = query.shape[1] != key.shape[1]
        output, log_sums, random_state = varlen_forward(query, key, value, *spans, enable_gqa=is_grouped, **options)
        output.mul_((log_sums - sinks).sigmoid().T[..., None])
        ctx.save_for_backward(query, key, value, output, torch.logaddexp(log_sums, sinks), sinks, random_state)
        ctx.spans = spans
        ctx.options = options
        return output

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        *states, output, log_sums, sinks, random_state = ctx.saved_tensors
        of_states = varlen_backward(
            gradient.contiguous(), *states, output, log_sums, *ctx.spans, rng_state=random_state, **ctx.options
        )
        of_sinks = None
        if ctx.needs_input_grad[3]:
            products = (gradient.float() * output).sum(-1).T
            of_sinks = -((sinks - log_sums).exp() * products).sum(1, keepdim=True)
        return *of_states, of_sinks, None, None
