"""Recognize the errors that mean a full GPU. Only torch's have a type of their own, so the others' text is matched."""

from __future__ import annotations

import re

import torch

CUDA_ERROR_MEMORY_ALLOCATION = 2  # of cudaError_t
# Each names its library, so that an error of the user's code does not match just because it mentions memory.
FAILED_ALLOCATION = re.compile(
    r"Cuda failure (2 )?'out of memory'"  # NCCL
    r"|Failed to CUDA calloc"  # NCCL
    r"|CUBLAS_STATUS_ALLOC_FAILED"
    r"|Triton Error \[CUDA\]: out of memory"
    r"|CUDA error: out of memory"  # the CUDA runtime, and vLLM's allocator when it wakes
    r"|CUDA out of memory"  # torch in vLLM's process
    r"|is less than desired GPU memory utilization",  # vLLM's check when it starts
    re.IGNORECASE,
)
# In this process, such an error begins with its library. Other errors may quote one from a reward's server.
LOCAL_ERROR = re.compile(r"CUDA error|Triton Error|NCCL |cuBLAS", re.IGNORECASE)
# Here vLLM needs a larger part of the GPU, whereas after a failed allocation it needs a smaller one.
NO_ROOM_FOR_KV_CACHE = re.compile(r"No available memory for the cache blocks|larger than the available KV cache memory")


def is_memory_error(error: BaseException) -> bool:
    """Return whether this error itself, not its cause, reports a failed allocation on a GPU."""
    if isinstance(error, torch.OutOfMemoryError):
        return True
    is_cuda_error = isinstance(error, torch.AcceleratorError)
    if is_cuda_error and getattr(error, "error_code", None) == CUDA_ERROR_MEMORY_ALLOCATION:
        return True
    is_local = isinstance(error, torch.distributed.DistError) or LOCAL_ERROR.match(str(error)) is not None
    return isinstance(error, RuntimeError) and is_local and FAILED_ALLOCATION.search(str(error)) is not None
