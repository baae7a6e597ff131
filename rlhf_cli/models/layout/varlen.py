"""Causal attention over many sequences in one call, by torch's `varlen_attn` (flash attention).

Shapes: N queries and M keys of all sequences, one sequence after the other; H query heads, K key/value heads, D head
width. The queries of a sequence belong to its last keys.
"""

from __future__ import annotations

import importlib.util
import inspect
from collections.abc import Callable, Sequence
from functools import cache, partial
from itertools import accumulate
from typing import Any, NamedTuple

import torch
from torch import Tensor

from rlhf_cli.models.layout import kernel_checks
from rlhf_cli.models.layout.kernel_checks import Heads, fast_kernels

# Queries and keys of each probed sequence: among them a single token, several of the kernel's tiles, a shared prefix.
PROBE_QUERIES = (5, 1, 300, 7, 9)
PROBE_KEYS = (5, 1, 300, 150, 9)
PROBE_WINDOW = 3  # so short that one key more or less changes every output


class Spans(NamedTuple):
    """Where the queries and the keys of each sequence start and the last one ends, and the greatest lengths."""

    query_starts: Tensor
    key_starts: Tensor
    max_queries: int
    max_keys: int

    @classmethod
    def of(cls, num_queries: Sequence[int], num_keys: Sequence[int], device: torch.device) -> Spans:
        def starts(lengths: Sequence[int]) -> Tensor:
            return torch.tensor([0, *accumulate(lengths)], dtype=torch.int32).to(device, non_blocking=True)

        return cls(starts(num_queries), starts(num_keys), max(num_queries), max(num_keys))


# Queries (N, H, D), keys and values (M, K, D) -> (N, H, D)
AttendVarlen = Callable[[Tensor, Tensor, Tensor, Spans], Tensor]


def varlen_kernel(heads: Heads, window: int | None, scale: float | None) -> AttendVarlen | None:
    """The kernel, if this torch and device have one that has passed its check."""
    if not (fast_kernels.are_allowed and heads.suit_flash() and _torch_function() is not None):
        return None
    if not _is_correct(heads, window is not None):
        return None
    return partial(_attend, window=window, scale=scale)


@cache
def _torch_function() -> Callable[..., Any] | None:
    if importlib.util.find_spec("torch.nn.attention.varlen") is None:
        return None
    from torch.nn.attention.varlen import varlen_attn

    is_complete = {"scale", "window_size", "enable_gqa"} <= inspect.signature(varlen_attn).parameters.keys()
    return varlen_attn if is_complete else None


def _attend(query: Tensor, key: Tensor, value: Tensor, spans: Spans, window: int | None, scale: float | None) -> Tensor:
    function = _torch_function()
    assert function is not None
    # torch counts the keys before the query's own; -1 stands for all.
    num_earlier = -1 if window is None or window >= spans.max_keys else window - 1
    is_grouped = query.shape[1] != key.shape[1]
    output: Tensor = function(
        query, key, value, *spans, scale=scale, window_size=(num_earlier, 0), enable_gqa=is_grouped
    )
    return output


@cache
def _is_correct(heads: Heads, has_window: bool) -> bool:
    spans = Spans.of(PROBE_QUERIES, PROBE_KEYS, heads.device)
    windows = (None, PROBE_WINDOW) if has_window else (None,)  # short sequences use no window
    for window in windows:
        kernel = partial(_attend, spans=spans, window=window)
        if not kernel_checks.passes("torch's varlen attention", kernel, heads, PROBE_QUERIES, PROBE_KEYS, window):
            return False
    return True
