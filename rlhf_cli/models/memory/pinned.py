"""The allocator setting for pinned buffers. The launcher uses this, so it does not import torch.

Ranks add `pinned_max_cached_size_mb:4`, so that offloaded buffers are not rounded up to a power of two. With ZeRO-2,
`generation.vllm.offload_trainer` then pins new buffers in every iteration. A larger value of the user's avoids that,
but takes more CPU memory than planned.
"""

from __future__ import annotations

from collections.abc import Mapping

# Larger buffers are neither rounded up nor cached. pinned_max_round_threshold_mb would be unsafe: torch 2.13 reuses a
# cached buffer for any size up to the next power of two, even if it has not rounded that buffer.
EXACT_SIZES = "pinned_max_cached_size_mb:4"
VARIABLES = ("PYTORCH_ALLOC_CONF", "PYTORCH_CUDA_ALLOC_CONF", "PYTORCH_HIP_ALLOC_CONF")


def with_exact_sizes(environment: Mapping[str, str]) -> dict[str, str]:
    """Add EXACT_SIZES to the allocator settings in an environment, unless they limit pinned buffers already."""
    changed = dict(environment)
    for name in environment.keys() & VARIABLES:
        if "pinned_max_" not in environment[name]:
            changed[name] = f"{environment[name].rstrip(', ')},{EXACT_SIZES}".lstrip(",")
    return changed
