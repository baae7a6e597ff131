"""How much CPU memory torch takes for a pinned buffer. The launcher uses this too, so it does not import torch.

Ranks add `pinned_max_cached_size_mb:4`, so that offloaded buffers are not rounded up to a power of two. That needs
torch 2.13; with an older one, the plan counts the rounded sizes. With ZeRO-2, `generation.vllm.offload_trainer` then
pins new buffers in every iteration. A larger value of the user's avoids that, but takes more CPU memory than planned.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import cache
from importlib.metadata import version

# Larger buffers are neither rounded up nor cached. pinned_max_round_threshold_mb would be unsafe: torch 2.13 reuses a
# cached buffer for any size up to the next power of two, even if it has not rounded that buffer.
EXACT_SIZES = "pinned_max_cached_size_mb:4"
VARIABLES = ("PYTORCH_ALLOC_CONF", "PYTORCH_CUDA_ALLOC_CONF", "PYTORCH_HIP_ALLOC_CONF")


@cache
def can_pin_exact_sizes() -> bool:
    """Return whether torch knows EXACT_SIZES. It rejects unknown settings."""
    major, minor = re.findall(r"\d+", version("torch"))[:2]
    return (int(major), int(minor)) >= (2, 13)


def with_exact_sizes(environment: Mapping[str, str]) -> dict[str, str]:
    """Add EXACT_SIZES to the allocator settings in an environment, unless they limit pinned buffers already."""
    changed = dict(environment)
    for name in environment.keys() & VARIABLES:
        if can_pin_exact_sizes() and "pinned_max_" not in environment[name]:
            changed[name] = f"{environment[name].rstrip(', ')},{EXACT_SIZES}".lstrip(",")
    return changed


def pinned_bytes(num_bytes: int) -> int:
    """Return the memory that a rank needs for a large pinned buffer, which an older torch rounds to a power of two."""
    if can_pin_exact_sizes() or num_bytes == 0:
        return num_bytes
    return 1 << (num_bytes - 1).bit_length()
