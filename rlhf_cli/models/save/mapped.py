"""Keep weights in mapped files, whose pages the kernel can take back, so that a model need not fit in CPU memory."""

from __future__ import annotations

import ctypes
import os
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from rlhf_cli.common.files import check_space

LARGE_BYTES = 2**20
M_MMAP_THRESHOLD = -3  # malloc.h
SEQUENTIAL_LOADING = "HF_DEACTIVATE_ASYNC_LOAD"
# With these, transformers converts between the tensors of a checkpoint and those of a model.
CONVERSIONS = (torch.cat, torch.stack, Tensor.contiguous, Tensor.clone, Tensor.to)


def on_disk(tensor: Tensor, dtype: torch.dtype, directory: Path) -> Tensor:
    """The values in another precision, in memory that a nameless file backs: gone with the process, however it ends."""
    with tempfile.NamedTemporaryFile(dir=directory) as file:
        # Room is taken now, since writing to a mapped file on a full disk would kill the process.
        os.posix_fallocate(file.fileno(), 0, tensor.numel() * dtype.itemsize)
        mapped = torch.from_file(file.name, shared=True, size=tensor.numel(), dtype=dtype)
    return mapped.view(tensor.shape).copy_(tensor)


@contextmanager
def conversions_on_disk(directory: Path) -> Iterator[None]:
    """Move the weights that are converted during loading or saving into files in `directory`.

    transformers maps a weight from its file, unless it must change its dtype or fuse it with others, as for experts.
    """
    # glibc cannot reuse the memory of earlier copies, unless large blocks go back to the system at once.
    ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, LARGE_BYTES)
    before = os.environ.get(SEQUENTIAL_LOADING)
    os.environ[SEQUENTIAL_LOADING] = "1"  # a torch function mode applies to one thread
    try:
        with _ConversionsOnDisk(directory):
            yield
    finally:
        if before is None:
            del os.environ[SEQUENTIAL_LOADING]
        else:
            os.environ[SEQUENTIAL_LOADING] = before


class _ConversionsOnDisk(TorchFunctionMode):
    def __init__(self, directory: Path):
        super().__init__()
        self._directory = directory

    def __torch_function__(self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        is_copy = func in CONVERSIONS and not any(result is given for given in args)
        if is_copy and result.is_cpu and result.nbytes >= LARGE_BYTES:
            check_space(self._directory, result.nbytes, "a temporary copy of a weight")
            return on_disk(result, result.dtype, self._directory)
        return result
