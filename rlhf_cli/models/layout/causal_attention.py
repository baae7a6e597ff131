"""Causal attention by torch's SDPA, without a mask that grows with the square of the length.

Shapes: B rows, T queries, S >= T keys; H query heads, K key/value heads, D head width. The queries belong to the last
T keys.
"""

from __future__ import annotations

import math
from functools import lru_cache
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.nn.attention.bias import CausalBias, CausalVariant

from rlhf_cli.models.layout.kernel_checks import Heads

# CUDA's kernel copies a mask, in each call, if its rows are not aligned to this many elements.
MASK_ALIGNMENT = 16
MAX_BLOCK = 1024  # queries per call with a sliding window


def causal_attention(query: Tensor, key: Tensor, value: Tensor, window: int | None = None, **options: Any) -> Tensor:
    """Queries (B, H, T, D), keys and values (B, K, S, D) -> (B, T, H, D).

    Args:
        window: How many keys a query sees at most, its own included.
        options: `scale` and `dropout_p` of SDPA.
    """
    has_window = window is not None and window < key.shape[2]
    repeats = query.shape[1] // key.shape[1]
    if repeats > 1 and not _takes_groups(query, key, value, has_window):
        key = key.repeat_interleave(repeats, dim=1)
        value = value.repeat_interleave(repeats, dim=1)
    options["enable_gqa"] = query.shape[1] != key.shape[1]
    if window is not None and has_window:
        output = _within_window(query, key, value, window, options)
    else:
        output = _over_all_keys(query, key, value, options)
    return output.transpose(1, 2).contiguous()


def _takes_groups(query: Tensor, key: Tensor, value: Tensor, has_window: bool) -> bool:
    """Whether SDPA has a kernel for grouped queries that needs only linear memory."""
    return not query.is_cuda or (not has_window and Heads.of(query, key, value).suit_flash())


def _over_all_keys(query: Tensor, key: Tensor, value: Tensor, options: dict[str, Any]) -> Tensor:
    num_queries = query.shape[2]
    num_keys = key.shape[2]
    if num_queries == num_keys:
        return F.scaled_dot_product_attention(query, key, value, is_causal=True, **options)
    if query.is_cuda:
        return F.scaled_dot_product_attention(query, key, value, lower_right(num_queries, num_keys), **options)
    # On a CPU, torch would build that bias in full. With the queries reversed, each row of the mask is the one before
    # it shifted by one, so all rows are views of one vector.
    line = torch.zeros(num_keys + num_queries - 1, dtype=query.dtype, device=query.device)
    line[num_keys:] = float("-inf")
    mask = line.as_strided((num_queries, num_keys), (1, 1))
    return F.scaled_dot_product_attention(query.flip(2), key, value, mask, **options).flip(2)


def lower_right(num_queries: int, num_keys: int) -> Tensor:
    """torch's `causal_lower_right`, whose constructor would allocate 8 unused bytes for each query and key."""
    bias = torch.empty(0).as_subclass(CausalBias)
    bias.variant = CausalVariant.LOWER_RIGHT
    bias.seq_len_q = num_queries
    bias.seq_len_kv = num_keys
    return bias


def _within_window(query: Tensor, key: Tensor, value: Tensor, window: int, options: dict[str, Any]) -> Tensor:
    """Block by block, each with only the keys that it can see. All blocks use the same small mask."""
    end = key.shape[2] - query.shape[2]
    outputs = []
    if end < window:  # these queries see all keys before them
        first, query = query.split([window - end, key.shape[2] - window], dim=2)
        outputs.append(_over_all_keys(first, key[:, :, :window], value[:, :, :window], options))
        end = window
    mask = _window_mask(window, query.dtype, query.device)
    # The gradient of a slice is as large as its source, so blocks are sliced from spans of about two windows.
    span = len(mask) * math.ceil(window / len(mask))
    seen = [states[:, :, end - window + 1 : end] for states in (key, value)]
    spans = [states.split(span, dim=2) for states in (query, key[:, :, end:], value[:, :, end:])]
    for queries, *own in zip(*spans, strict=True):
        earlier = [states[:, :, states.shape[2] - window + 1 :] for states in seen]
        seen = [torch.cat(parts, dim=2) for parts in zip(earlier, own, strict=True)]
        for number, block in enumerate(queries.split(len(mask), dim=2)):
            width = block.shape[2] + window - 1
            keys, values = (states.narrow(2, number * len(mask), width) for states in seen)
            outputs.append(
                F.scaled_dot_product_attention(block, keys, values, mask[: block.shape[2], :width], **options)
            )
    return torch.cat(outputs, dim=2)


@lru_cache(maxsize=4)
def _window_mask(window: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    """The additive mask of a block, whose query i sees its keys i to i + window - 1."""
    num_queries = min(window, MAX_BLOCK)
    width = num_queries + window - 1
    keys = torch.arange(width + -width % MASK_ALIGNMENT, device=device)
    distance = keys - torch.arange(num_queries, device=device)[:, None]
    mask = torch.zeros(distance.shape, dtype=dtype, device=device)
    return mask.masked_fill_((distance < 0) | (distance >= window), float("-inf"))
