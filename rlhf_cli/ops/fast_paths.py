"""The option `fast_paths` in a process that runs models. Standard library only, since the launcher gives its advice.

A fast path is code that only saves time, and that either is compared with a plain path or exists only on GPUs. Each
one reads `fast_paths.are_on`. Code that keeps memory linear in the length of a row is not a fast path.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

# How the libraries without an exception type of their own begin an error. cuBLAS uses "CUDA error" too.
CUDA_ERROR = re.compile(r"CUDA (driver )?error|Triton Error|cuDNN (Frontend )?error|NCCL .*unhandled cuda error")
ADVICE = "A fast path may have caused this CUDA error; to turn them all off, add fast_paths=false to the same command"


@dataclass
class FastPaths:
    """The state of this process, which is set when a run or a chat starts."""

    are_on: bool = True


fast_paths = FastPaths()
