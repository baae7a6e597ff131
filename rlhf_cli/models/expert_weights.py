"""Keep no unsharded or adapted copy of the experts from the forward pass to the backward pass.

Autograd saves the weight of a product for the gradient of its input. For stacked experts that weight is a view of the
gathered parameter, which ZeRO-3 then cannot free, or W + delta of an adapter: over all blocks, a second copy of nearly
the whole model on every GPU. Inside `saving_references`, autograd saves where such a weight comes from instead. The
backward pass reads the parameter that ZeRO-3 has gathered again, and adds the adapter again. No activation is
recomputed, and the gradients are bitwise the same.

Gradient checkpointing takes precedence within its blocks, since the innermost saved-tensor hooks apply.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import NamedTuple

import torch
from peft.tuners.lora import ParamWrapper
from torch import Tensor, nn

from rlhf_cli.models.internals.of_torch import tensor_version, view_base
from rlhf_cli.models.lora.adapter import REBUILD
from rlhf_cli.models.lora.plan import expert_parameters


class _Reference(NamedTuple):
    """A view of the weight that `source` returns. The offset counts from the weight's first element."""

    source: Callable[[], Tensor]
    size: torch.Size
    stride: tuple[int, ...]
    offset: int


class _Kept(NamedTuple):
    """Any other tensor, and its version counter when it was saved."""

    tensor: Tensor
    version: int


class ExpertWeights:
    """The weights of a model that autograd should not keep. Create it after ZeRO-3 has sharded the model."""

    def __init__(self, model: nn.Module):
        experts = map(model.get_parameter, expert_parameters(dict(model.named_modules())))
        self._sharded = {id(parameter) for parameter in experts if hasattr(parameter, "ds_id")}
        self._is_needed = bool(self._sharded) or any(isinstance(module, ParamWrapper) for module in model.modules())

    def saving_references(self) -> AbstractContextManager[None]:
        """The context for a forward pass. The weights must not change before its backward pass."""
        if not self._is_needed:
            return nullcontext()
        return torch.autograd.graph.saved_tensors_hooks(self._pack, _unpack)

    def _pack(self, tensor: Tensor) -> _Reference | _Kept:
        weight = view_base(tensor)
        source = weight.detach if id(weight) in self._sharded else getattr(weight, REBUILD, None)
        if source is None:
            # An output would refer to itself unless it is detached. A sharded parameter would stay gathered if it were.
            return _Kept(tensor if hasattr(tensor, "ds_id") else tensor.detach(), tensor_version(tensor))
        return _Reference(
            source, tensor.size(), tensor.stride(), int(tensor.storage_offset() - weight.storage_offset())
        )


def _unpack(saved: _Reference | _Kept) -> Tensor:
    if isinstance(saved, _Kept):
        # Autograd skips this check for tensors that went through hooks.
        assert tensor_version(saved.tensor) == saved.version, (
            "a tensor that the backward pass needs was changed in place"
        )
        return saved.tensor
    weight = saved.source()
    return weight.as_strided(saved.size, saved.stride, weight.storage_offset() + saved.offset)
