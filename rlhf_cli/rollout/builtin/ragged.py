"""Attention of a decoding step that skips the padding in front of each row of the KV cache.

Shapes: n rows, K key/value heads, G queries for each of them, C columns that the mask covers, D width of a head.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from rlhf_cli.data.token_budget import cut_by_padding
from rlhf_cli.models.internals.of_torch import without_subclass_dispatch
from rlhf_cli.models.layout.varlen import CachedRows

BAND_PADDING = 128  # reading so many cached tokens takes a CPU about as long as another call


class RaggedMask(Tensor):
    """A mask (n, 1, 1, C) that replaces torch's SDPA by its own `attend`, as torch's `CausalBias` does.

    Every other operation gives a plain tensor, so a model that changes its mask gets plain attention.
    """

    attend: Callable[..., Tensor]

    @classmethod
    def of(cls, mask: Tensor, attend: Callable[..., Tensor]) -> RaggedMask:
        ragged = mask.as_subclass(cls)
        ragged.attend = attend
        return ragged

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        mask = kwargs.get("attn_mask")
        with without_subclass_dispatch():
            if func is F.scaled_dot_product_attention and isinstance(mask, cls) and len(args) == 3:
                return mask.attend(*args, **kwargs)
            return func(*args, **kwargs)


def in_bands(mask: Tensor, starts: np.ndarray) -> Tensor:
    """For a CPU: one call for each run of rows of similar length. starts (n,): the first column of each row."""
    bands = [(rows, int(starts[rows].min())) for rows in cut_by_padding(mask.shape[-1] - starts, BAND_PADDING)]

    def attend(query: Tensor, key: Tensor, value: Tensor, attn_mask: Tensor, **options: Any) -> Tensor:
        outputs = []
        for rows, first in bands:
            states = (query[rows], key[rows, :, first:], value[rows, :, first:])
            outputs.append(F.scaled_dot_product_attention(*states, attn_mask[rows, :, :, first:], **options))
        return torch.cat(outputs)

    return RaggedMask.of(mask, attend) if len(bands) > 1 else mask


def by_varlen(mask: Tensor, rows: CachedRows, calls: list[bool]) -> Tensor:
    """For a CUDA graph: one call, which finds the columns of each row in tensors.

    Args:
        calls: Gets an entry for each call of SDPA with this mask: whether the varlen kernel has replaced it.
    """

    def attend(query: Tensor, key: Tensor, value: Tensor, **options: Any) -> Tensor:
        calls.append(rows.describes(query, key, value))
        if calls[-1]:
            return rows.attend(query, key, value, options.get("scale"))
        return F.scaled_dot_product_attention(query, key, value, **options)

    return RaggedMask.of(mask, attend)
