"""torch's private names. Those of its kernels and compiler are in ops/, and torch.distributed's in distributed/."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any, TypeGuard

import torch
from torch import Tensor, nn
from torch.nn.modules.dropout import _DropoutNd
from torch.utils._pytree import tree_map

# --- modules


def is_dropout(module: object) -> TypeGuard[_DropoutNd]:
    return isinstance(module, _DropoutNd)


def has_own_parameter(module: nn.Module, name: str) -> bool:
    return name in module._parameters


def is_unsaved_buffer(module: nn.Module, name: str) -> bool:
    """Whether the name is that of a buffer with `persistent=False`."""
    return name in module._non_persistent_buffers_set


def remove_forward_hooks(module: nn.Module, function_name: str) -> None:
    """Remove the module's hooks of this name, whose handles are unknown."""
    for key, hook in list(module._forward_hooks.items()):
        if getattr(hook, "__name__", None) == function_name:
            del module._forward_hooks[key]


def copy_without_hooks(module: nn.Module, children: dict[str, nn.Module]) -> nn.Module:
    """A shallow copy with other submodules."""
    found = copy.copy(module)
    vars(found).update({name: type(value)() for name, value in vars(module).items() if name.endswith("_hooks")})
    vars(found).update(_modules=children)
    return found


# --- tensors


def view_base(tensor: Tensor) -> Tensor:
    """The tensor that this one is a view of, or else itself."""
    return tensor if tensor._base is None else tensor._base


def tensor_version(tensor: Tensor) -> int:
    """A counter that every change in place raises."""
    return tensor._version


def map_tensors(function: Callable[..., Tensor], *nested: Any) -> Any:
    """Apply a function to the corresponding tensors of tuples, lists or dicts, or to single tensors."""
    return tree_map(function, *nested)


# --- kernels


def cpu_has_amx() -> bool:
    return torch.cpu._is_amx_tile_supported()


def varlen_forward(*args: Any, **options: Any) -> tuple[Tensor, Tensor, Tensor]:
    """The operation behind `varlen_attn`. Returns the output (N, H, D), its log-sum-exp (H, N) and a random state."""
    return torch.ops.torch_attn._varlen_attn(*args, **options)


def varlen_backward(*args: Any, **options: Any) -> tuple[Tensor, Tensor, Tensor]:
    """The gradients of the queries, keys and values of `varlen_forward`."""
    return torch.ops.torch_attn._varlen_attn_backward(*args, **options)
