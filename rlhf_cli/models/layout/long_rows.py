"""cuDNN's attention for long sequences, which on Hopper and later GPUs is faster than torch's FlashAttention-2.

cuDNN takes tens of milliseconds to plan each new length. So it is off otherwise (distributed/ranks.py), and lengths
are rounded up here.

Shapes: B rows, T tokens; H query heads, K key/value heads, D head width.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.nn.attention import SDPBackend, sdpa_kernel

from rlhf_cli.models.layout import kernel_checks
from rlhf_cli.models.layout.kernel_checks import Heads, fast_kernels
from rlhf_cli.ops.fast_paths import fast_paths

MIN_TOKENS = 16384
LENGTH_STEP = 1024
CAPABILITY = (9, 0)
MAX_WIDTH = 128  # of its backward pass
PROBE_TOKENS = 300


def long_row_kernel(heads: Heads, scale: float | None) -> Callable[[Tensor, Tensor, Tensor], Tensor] | None:
    """Causal attention without a window, (B, H or K, T, D) -> (B, T, H, D), if cuDNN applies and passes its check."""
    if not (fast_kernels.are_allowed and heads.suit_flash() and heads.key_width <= MAX_WIDTH):
        return None
    if not has_cudnn(heads.device) or not _is_correct(heads):
        return None
    return partial(_attend, scale=scale)


def has_cudnn(device: torch.device) -> bool:
    """Whether this run may use cuDNN's attention on a device."""
    is_recent = device.type == "cuda" and torch.cuda.get_device_capability(device) >= CAPABILITY
    return fast_paths.are_on and is_recent and torch.backends.cudnn.is_available()


def _attend(query: Tensor, key: Tensor, value: Tensor, scale: float | None) -> Tensor:
    length = query.shape[2]
    if length % LENGTH_STEP:  # no token attends to the padding after it
        query, key, value = (F.pad(part, (0, 0, 0, -length % LENGTH_STEP)) for part in (query, key, value))
    is_grouped = query.shape[1] != key.shape[1]
    with sdpa_kernel([SDPBackend.CUDNN_ATTENTION, SDPBackend.FLASH_ATTENTION], set_priority=True):
        output = F.scaled_dot_product_attention(query, key, value, is_causal=True, scale=scale, enable_gqa=is_grouped)
    return output[:, :, :length].transpose(1, 2).contiguous()


@cache
def _is_correct(heads: Heads) -> bool:
    def attend(query: Tensor, key: Tensor, value: Tensor, scale: float) -> Tensor:
        return _attend(query.transpose(0, 1)[None], key.transpose(0, 1)[None], value.transpose(0, 1)[None], scale)[0]

    return kernel_checks.passes("cuDNN's attention", attend, heads, [PROBE_TOKENS], [PROBE_TOKENS])
