"""Causal attention over many sequences in one call, by torch's `varlen_attn` (flash attention).

Attention takes one call per layer on an Ampere or later GPU in bf16 or fp16. On Hopper and later, sequences of
16,384 tokens or more use cuDNN.

Otherwise, there is one SDPA call per document, whose memory is still linear. That is the case on a CPU, in fp32, with
attention dropout or `fast_paths=false`, and if keys and values differ in width, as in DeepSeek. With
`model.attn_implementation=flash_attention_2` or `3`, transformers' own calls are used.

Shapes: N queries and M keys of all sequences, one sequence after the other; H query heads, K key/value heads, D head
width. The queries of a sequence belong to its last keys.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache, partial
from itertools import accumulate
from typing import NamedTuple, cast

import torch
from torch import Tensor
from torch.nn.attention.varlen import varlen_attn

from rlhf_cli.models.layout import kernel_checks
from rlhf_cli.models.layout.kernel_checks import Heads, fast_kernels
from rlhf_cli.ops.fast_paths import fast_paths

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
    """The kernel, if this device has one that has passed its check."""
    if not (applies_to(heads) and _is_correct(heads, window is not None)):
        return None
    return partial(_attend, window=window, scale=scale)


def applies_to(heads: Heads) -> bool:
    """Whether this run may use the kernel for these heads, if it passes its check."""
    return fast_paths.are_on and fast_kernels.are_allowed and heads.suit_flash()


def window_size(window: int | None, spans: Spans) -> tuple[int, int]:
    """torch counts the keys before and after the query's own; -1 stands for all."""
    return -1 if window is None or window >= spans.max_keys else window - 1, 0


def _attend(query: Tensor, key: Tensor, value: Tensor, spans: Spans, window: int | None, scale: float | None) -> Tensor:
    is_grouped = query.shape[1] != key.shape[1]
    output = varlen_attn(
        query, key, value, *spans, scale=scale, window_size=window_size(window, spans), enable_gqa=is_grouped
    )
    return cast(Tensor, output)


@cache
def _is_correct(heads: Heads, has_window: bool) -> bool:
    return passes_check("torch's varlen attention", _attend, heads, has_window)


def passes_check(
    name: str, attend: Callable[..., Tensor], heads: Heads, has_window: bool, has_sinks: bool = False
) -> bool:
    """`kernel_checks.passes` for a kernel that also takes `spans=` and `window=`."""
    spans = Spans.of(PROBE_QUERIES, PROBE_KEYS, heads.device)
    windows = (None, PROBE_WINDOW) if has_window else (None,)  # short sequences use no window
    for window in windows:
        kernel = partial(attend, spans=spans, window=window)
        if not kernel_checks.passes(name, kernel, heads, PROBE_QUERIES, PROBE_KEYS, window, has_sinks=has_sinks):
            return False
    return True
