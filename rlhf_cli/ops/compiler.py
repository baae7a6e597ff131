"""Compile functions of row tensors with torch.compile, once for any number of rows.

A compiled function is never differentiated: forward and backward passes are separate functions. So the same kernel
runs with and without gradients and under checkpointing, and these passes round alike.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from types import FunctionType
from typing import Any

import torch
from torch import Tensor

INDUCTOR_OPTIONS = {
    "emulate_precision_casts": True,  # round where the plain code does, so that generation and training stay close
    "compile_threads": 1,  # a few small kernels do not pay for a pool of processes on every rank
}

_compiled: dict[Hashable, Callable[..., Any]] = {}


def compile_function(function: Callable[..., Any], varying: Sequence[Sequence[int]] = ()) -> Callable[..., Any]:
    """Compile a function for arguments that differ only in the first dimension of their tensors.

    `varying` names other dimensions instead, for each of the first arguments. This is the only call of torch.compile.
    """
    # torch keeps at most eight versions per code object, so each use gets a copy of the code.
    own = FunctionType(function.__code__.replace(), function.__globals__, closure=function.__closure__)
    compiled = torch.compile(own, fullgraph=True, dynamic=False, options=dict(INDUCTOR_OPTIONS))

    def call(*args: Any) -> Any:
        for place, argument in enumerate(args):
            if isinstance(argument, Tensor):
                for dimension in varying[place] if varying else range(argument.dim() > 1):
                    torch._dynamo.maybe_mark_dynamic(argument, dimension)
        return compiled(*args)

    return call


def run_compiled(function: Callable[..., Any], *args: Any) -> Any:
    """Call the compiled version of a function, which is built on first use. Gradients must be disabled.

    Args:
        function: Treats each row by itself. A reduction over rows would be compiled again for other numbers of rows.
        args: Tensors of rows (N, ...), the first argument among them; vectors that all rows share; hashable constants.
    """
    if len(args[0]) < 2:  # torch would compile separate versions for 0 and 1
        return function(*args)
    args = tuple(_as_rows(argument) if isinstance(argument, Tensor) else argument for argument in args)
    key = (function, *map(_signature, args))
    if key not in _compiled:
        _compiled[key] = compile_function(function)
    return _compiled[key](*args)


def _as_rows(tensor: Tensor) -> Tensor:
    """A contiguous tensor without history. `contiguous` alone leaves any stride on a dimension of size 1."""
    return tensor.contiguous().view(-1).view(tensor.shape).detach()


def _signature(argument: Any) -> Hashable:
    if not isinstance(argument, Tensor):
        return argument
    return argument.dtype, argument.device, argument.shape[1:] if argument.dim() > 1 else len(argument)
