"""Attention for TRL's rows without padding, by the kernel that rlhf uses. It replaces the package flash-attn."""

from __future__ import annotations

from functools import lru_cache
from typing import Any

import torch
import transformers
from torch import Tensor
from torch.nn.attention.varlen import varlen_attn

NAME = "flat_rows"


def register() -> str:
    """Return the value for `attn_implementation`."""
    transformers.AttentionInterface.register(NAME, attend)
    return NAME


def attend(
    module: Any, query: Tensor, key: Tensor, value: Tensor, mask: None, scaling: float, position_ids: Tensor, **_: Any
) -> tuple[Tensor, None]:
    """(1, heads, tokens, width) each -> (1, tokens, heads, width). A document begins at each position 0."""
    starts, longest = _documents(position_ids)
    rows = (states[0].transpose(0, 1).to(value.dtype) for states in (query, key, value))
    output = varlen_attn(*rows, starts, starts, longest, longest, scale=scaling, window_size=(-1, 0), enable_gqa=True)
    return output[None], None


@lru_cache(maxsize=1)  # by the tensor's identity, so that a pass waits for the GPU only in its first layer
def _documents(position_ids: Tensor) -> tuple[Tensor, int]:
    positions = position_ids.flatten()
    starts = torch.cat([(positions == 0).nonzero()[:, 0], positions.new_tensor([len(positions)])]).int()
    return starts, int(starts.diff().max())
