"""RMSNorm, the gated MLP's activation and RoPE, each as one compiled kernel per pass.

The formulas round where transformers' code does. Only their inputs are kept for the backward pass.

Shapes: N rows, H width, A attention heads, D width of a head, R ≤ D rotated features.
"""

from __future__ import annotations

from typing import Any, Literal, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor

from rlhf_cli.ops.compiler import run_compiled

Activation = Literal["silu", "gelu", "gelu_tanh"]


class NormForm(NamedTuple):
    """A variant of RMSNorm. adds_one: the scale is 1 + weight; rounds_first: to the input's dtype, before scaling."""

    eps: float
    adds_one: bool
    rounds_first: bool


def rms_norm(hidden: Tensor, weight: Tensor, form: NormForm) -> Tensor:
    """Normalize hidden (..., H) and scale it by weight (H,)."""
    return _Norm.apply(hidden, weight, form)


def gated(gate: Tensor, up: Tensor, activation: Activation) -> Tensor:
    """activation(gate) · up, both (..., H)."""
    return _Gated.apply(gate, up, activation)


def gated_halves(both: Tensor, activation: Activation) -> Tensor:
    """As `gated`, with gate and up side by side in both (..., 2H)."""
    return _GatedHalves.apply(both, activation)


def rotate(heads: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
    """Apply RoPE to heads (N, A, D). cos and sin, (N, 1, R), get no gradient."""
    return _Rotation.apply(heads, cos, sin)


# --- formulas


def norm_formula(hidden: Tensor, weight: Tensor, eps: float, adds_one: bool, rounds_first: bool) -> Tensor:
    wide = hidden.float()
    normed = wide * torch.rsqrt(wide.pow(2).mean(-1, keepdim=True) + eps)
    if rounds_first:
        return weight * normed.to(hidden.dtype)
    return (normed * (1.0 + weight.float() if adds_one else weight.float())).to(hidden.dtype)


def gate_formula(gate: Tensor, up: Tensor, activation: Activation) -> Tensor:
    return _activate(gate, activation) * up


def halves_formula(both: Tensor, activation: Activation) -> Tensor:
    gate, up = both.chunk(2, -1)
    return gate_formula(gate, up, activation)


def rotation_formula(heads: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
    turned = heads[..., : cos.shape[-1]]
    first, second = turned.chunk(2, -1)
    return _with_rest(turned * cos + torch.cat([-second, first], -1) * sin, heads)


def _norm_gradients(
    upstream: Tensor, hidden: Tensor, weight: Tensor, eps: float, adds_one: bool, of_weight: bool
) -> tuple[Tensor, Tensor | None]:
    """The gradient of the input, and each row's part of the weight's gradient."""
    wide = hidden.float()
    inverse = torch.rsqrt(wide.pow(2).mean(-1, keepdim=True) + eps)
    of_normed = upstream.float() * (1.0 + weight.float() if adds_one else weight.float())
    of_hidden = inverse * (of_normed - wide * (inverse * inverse * (of_normed * wide).mean(-1, keepdim=True)))
    parts = (upstream.float() * wide * inverse).to(weight.dtype) if of_weight else None
    return of_hidden.to(hidden.dtype), parts


def _activate(gate: Tensor, activation: Activation) -> Tensor:
    if activation == "silu":
        return F.silu(gate)
    return F.gelu(gate, approximate="tanh" if activation == "gelu_tanh" else "none")


def _gate_gradients(upstream: Tensor, gate: Tensor, up: Tensor, activation: Activation) -> tuple[Tensor, Tensor]:
    wide = gate.float()
    of_activated = upstream.float() * up.float()
    if activation == "silu":
        sigmoid = wide.sigmoid()
        activated = wide * sigmoid
        of_gate = of_activated * (sigmoid + activated * (1 - sigmoid))
    else:
        activated = _activate(wide, activation)
        approximate = "tanh" if activation == "gelu_tanh" else "none"
        of_gate = torch.ops.aten.gelu_backward(of_activated, wide, approximate=approximate)
    return of_gate.to(gate.dtype), (upstream.float() * activated).to(up.dtype)


def _halves_gradient(upstream: Tensor, both: Tensor, activation: Activation) -> Tensor:
    gate, up = both.chunk(2, -1)
    return torch.cat(_gate_gradients(upstream, gate, up, activation), -1)


def _rotation_gradient(upstream: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
    turned = upstream[..., : cos.shape[-1]].float()
    first, second = (turned * sin).chunk(2, -1)
    return _with_rest(turned * cos + torch.cat([second, -first], -1), upstream)


def _with_rest(turned: Tensor, heads: Tensor) -> Tensor:
    """The rotated features (N, A, R), followed by the other features of heads (N, A, D)."""
    turned = turned.to(heads.dtype)
    width = turned.shape[-1]
    return turned if width == heads.shape[-1] else torch.cat([turned, heads[..., width:]], -1)


# --- autograd


def _rows(tensor: Tensor) -> Tensor:
    return tensor.reshape(-1, tensor.shape[-1])


def _shaped(rows: Tensor, like: Tensor) -> Tensor:
    """rows (N, H) with the leading dimensions of `like`. Autograd forbids in-place changes to a Function's view."""
    return rows.view(*like.shape[:-1], rows.shape[-1]).detach()


class _Norm(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, hidden: Tensor, weight: Tensor, form: NormForm) -> Tensor:
        ctx.save_for_backward(hidden, weight)
        ctx.form = form
        return _shaped(run_compiled(norm_formula, _rows(hidden), weight, *form), hidden)

    @staticmethod
    def backward(ctx: Any, *upstream: Tensor) -> Any:
        hidden, weight = ctx.saved_tensors
        settings = (ctx.form.eps, ctx.form.adds_one, ctx.needs_input_grad[1])
        of_hidden, parts = run_compiled(_norm_gradients, _rows(upstream[0]), _rows(hidden), weight, *settings)
        return _shaped(of_hidden, hidden), None if parts is None else parts.sum(0), None


class _Gated(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, gate: Tensor, up: Tensor, activation: Activation) -> Tensor:
        ctx.save_for_backward(gate, up)
        ctx.activation = activation
        return _shaped(run_compiled(gate_formula, _rows(gate), _rows(up), activation), gate)

    @staticmethod
    def backward(ctx: Any, *upstream: Tensor) -> Any:
        gate, up = ctx.saved_tensors
        of_gate, of_up = run_compiled(_gate_gradients, _rows(upstream[0]), _rows(gate), _rows(up), ctx.activation)
        return _shaped(of_gate, gate), _shaped(of_up, up), None


class _GatedHalves(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, both: Tensor, activation: Activation) -> Tensor:
        ctx.save_for_backward(both)
        ctx.activation = activation
        return _shaped(run_compiled(halves_formula, _rows(both), activation), both)

    @staticmethod
    def backward(ctx: Any, *upstream: Tensor) -> Any:
        (both,) = ctx.saved_tensors
        return _shaped(run_compiled(_halves_gradient, _rows(upstream[0]), _rows(both), ctx.activation), both), None


class _Rotation(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, heads: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
        ctx.save_for_backward(cos, sin)
        return run_compiled(rotation_formula, heads, cos, sin)

    @staticmethod
    def backward(ctx: Any, *upstream: Tensor) -> Any:
        return run_compiled(_rotation_gradient, upstream[0], *ctx.saved_tensors), None, None
