"""The methods that call compiled kernels in place of a module's own.

They are bound to instances, so a deep copy of a model gets its own, other models of the class are unaffected, and the
hooks of ZeRO-3 and PEFT run outside the kernels as before.

Shapes: B sequences, T positions, A attention heads, D width of a head, R rotated features.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from types import CellType, FunctionType
from typing import Any, NamedTuple

from torch import Tensor, nn

from rlhf_cli.ops import fused

ROPE = "apply_rotary_pos_emb"  # the global function that the attention modules of transformers call

Method = Callable[..., Any]

_is_suspended = ContextVar("is_suspended", default=False)


class Projections(NamedTuple):
    """The names of a gated MLP's layers. Without `up`, `gate` computes both halves."""

    gate: str
    up: str | None
    down: str


@contextmanager
def using_kernels(compiled: bool) -> Iterator[None]:
    """Inside, compiled models run their kernels or their own code, which has less overhead for the rows of decoding."""
    token = _is_suspended.set(not compiled)
    try:
        yield
    finally:
        _is_suspended.reset(token)


def suspendable(compiled: Method, plain: Method) -> Method:
    """A method that is `plain` inside `using_kernels(compiled=False)`."""

    def method(*args: Any, **kwargs: Any) -> Any:
        return (plain if _is_suspended.get() else compiled)(*args, **kwargs)

    return method


def norm_forward(form: fused.NormForm) -> Method:
    def forward(self: Any, *args: Tensor, **kwargs: Tensor) -> Tensor:
        (hidden,) = (*args, *kwargs.values())
        return fused.rms_norm(hidden, self.weight, form)

    return forward


def mlp_forward(names: Projections, activation: fused.Activation) -> Method:
    def forward(self: nn.Module, *args: Tensor, **kwargs: Tensor) -> Any:
        (hidden,) = (*args, *kwargs.values())
        gate = getattr(self, names.gate)(hidden)
        if names.up is None:
            product = fused.gated_halves(gate, activation)
        else:
            product = fused.gated(gate, getattr(self, names.up)(hidden), activation)
        del gate  # without gradients, its memory is free for the last layer
        return getattr(self, names.down)(product)

    return forward


def experts_gate(activation: fused.Activation) -> Method:
    """Replaces `_apply_gate`, which transformers calls between the grouped products of stacked experts."""

    def apply_gate(self: nn.Module, both: Tensor) -> Tensor:
        return fused.gated_halves(both, activation)

    return apply_gate


def with_rope(forward: Any, rope: Method) -> Method:
    """A copy of an attention class's forward that calls `rope` instead of its module's function.

    Decorators are copied too. One that does not keep the forward in its closure still calls the original.
    """
    names = forward.__globals__
    closure = forward.__closure__ or ()
    if (inner := getattr(forward, "__wrapped__", None)) is None:
        names = names | {ROPE: rope}
    else:
        closure = tuple(CellType(with_rope(inner, rope)) if cell == CellType(inner) else cell for cell in closure)
    copy = FunctionType(forward.__code__, names, forward.__name__, forward.__defaults__, closure)
    copy.__kwdefaults__ = forward.__kwdefaults__
    return copy


def apply_rope(*args: Tensor, unsqueeze_dim: int = 1, rotate: Method = fused.rotate) -> Tensor | tuple[Tensor, ...]:
    """As transformers' function.

    Args:
        args: Queries, keys or both, then cos and sin, each (B or 1, T, R).
        unsqueeze_dim: 1 if queries and keys are (B, A, T, D), 2 if they are (B, T, A, D).
    """
    *tensors, cos, sin = args
    assert not cos.requires_grad, "RoPE's frequencies are not trained"
    rotated = []
    for tensor in tensors:
        heads = tensor.transpose(unsqueeze_dim, 2)
        angles = (part.expand(*heads.shape[:2], -1).reshape(-1, 1, part.shape[-1]) for part in (cos, sin))
        rotated.append(rotate(heads.flatten(0, 1), *angles).view(heads.shape).transpose(unsqueeze_dim, 2))
    return tuple(rotated) if len(rotated) > 1 else rotated[0]
