"""Attention over one flat row of tokens in which several sequences share a prefix.

    | prefix A | suffix A1 | suffix A2 | ... | prefix B | suffix B1 | ...

Every layer but attention computes a prefix once and sees no padding. Attention takes the row apart again
(models/layout/row_layout.py): each suffix attends to its prefix and to itself, and autograd sums the prefix's gradient
over its suffixes. Time and memory are linear in the number of suffixes. It is still one forward pass, so gradient
checkpointing and ZeRO-3 work unchanged.

Shapes: S tokens of the row, P of a prefix, n suffixes of at most T tokens; H heads, K key/value heads, D head width.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property
from typing import Any

import torch
from torch import Tensor

from rlhf_cli.models.layout.row_layout import Attend, Kernels, RowLayout
from rlhf_cli.models.layout.varlen import Spans

# So many places in attention's copies take at most the memory of one token's activations, in Llama's proportions.
PLACES_PER_TOKEN = 8


class PrefixGroup:
    """A prefix and the suffixes that follow it in the row."""

    def __init__(self, prefix_length: int, suffix_lengths: Sequence[int], device: torch.device):
        self.prefix_length = prefix_length
        self.num_suffixes = len(suffix_lengths)
        self.longest = max(suffix_lengths)
        self.num_suffix_tokens = sum(suffix_lengths)
        self.is_ragged = min(suffix_lengths) < self.longest
        is_token = (torch.arange(self.longest) < torch.tensor(suffix_lengths)[:, None]).flatten()
        # Padding repeats the last token of its suffix. No real token attends to it, so its gradient is zero.
        self._sources = (is_token.cumsum(0) - 1).to(device, non_blocking=True)
        self._places = is_token.nonzero()[:, 0].to(device, non_blocking=True)

    def pad(self, suffixes: Tensor) -> Tensor:
        """(suffix tokens, ...) -> (n, T, ...), padded on the right."""
        if self.is_ragged:
            suffixes = suffixes.index_select(0, self._sources)
        return suffixes.unflatten(0, (self.num_suffixes, self.longest))

    def unpad(self, rows: Tensor) -> Tensor:
        """The inverse of `pad`."""
        suffixes = rows.flatten(0, 1)
        return suffixes.index_select(0, self._places) if self.is_ragged else suffixes

    def join(self, prefix: Tensor, suffixes: Tensor) -> Tensor:
        """Prefix (P, heads, D) and suffixes (tokens, heads, D) -> complete sequences (n, heads, P + T, D)."""
        copies = prefix.expand(self.num_suffixes, -1, -1, -1)
        return torch.cat([copies, self.pad(suffixes)], dim=1).transpose(1, 2)


class PrefixLayout(RowLayout):
    """The groups of a row, in order: each as the length of its prefix and the lengths of its suffixes, none empty."""

    def __init__(self, groups: Sequence[tuple[int, Sequence[int]]], device: torch.device):
        super().__init__()
        self._lengths = groups
        self._device = device
        self.groups = [PrefixGroup(prefix_length, lengths, device) for prefix_length, lengths in groups]
        places = sum(group.num_suffixes * (group.prefix_length + group.longest) for group in self.groups)
        num_tokens = sum(group.prefix_length + group.num_suffix_tokens for group in self.groups)
        self.extra_tokens = (places - num_tokens) // PLACES_PER_TOKEN

    def attend(self, kernels: Kernels, query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        """Queries (1, H, S, D), keys and values (1, K, S, D) -> (1, S, H, D)."""
        if kernels.varlen is None:
            return self._group_by_group(kernels.rows, query, key, value)
        spans, sources = self._sequences
        keys, values = (_Select.apply(states.squeeze(0).transpose(0, 1), sources) for states in (key, value))
        return kernels.varlen(query.squeeze(0).transpose(0, 1), keys, values, spans)[None]

    @cached_property
    def _sequences(self) -> tuple[Spans, Tensor]:
        """Each prefix and each suffix as a sequence, and the index in the row of each of their keys."""
        num_queries = []
        sources = []
        start = 0
        for prefix_length, suffix_lengths in self._lengths:
            prefix = torch.arange(start, start + prefix_length)
            start += prefix_length
            if prefix_length:
                num_queries.append(prefix_length)
                sources.append(prefix)
            for length in suffix_lengths:
                num_queries.append(length)
                sources.append(torch.cat([prefix, torch.arange(start, start + length)]))
                start += length
        spans = Spans.of(num_queries, [len(keys) for keys in sources], self._device)
        return spans, torch.cat(sources).to(self._device, non_blocking=True)

    def _group_by_group(self, attend: Attend, query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        sizes = [size for group in self.groups for size in (group.prefix_length, group.num_suffix_tokens)]
        parts = [states.squeeze(0).transpose(0, 1).split(sizes) for states in (query, key, value)]
        outputs: list[Tensor] = []
        for number, group in enumerate(self.groups):
            prefixes = [states[2 * number] for states in parts]
            suffixes = [states[2 * number + 1] for states in parts]
            keys = group.join(prefixes[1], suffixes[1])
            values = group.join(prefixes[2], suffixes[2])
            if group.num_suffixes == 1 or group.prefix_length <= group.longest:
                # Repeating the queries of a short prefix costs less than a second call.
                rows = attend(group.join(prefixes[0], suffixes[0]), keys, values)
                outputs += [rows[0, : group.prefix_length], group.unpad(rows[:, group.prefix_length :])]
                continue
            outputs.append(attend(*(states.transpose(0, 1)[None] for states in prefixes)).squeeze(0))
            outputs.append(group.unpad(attend(group.pad(suffixes[0]).transpose(1, 2), keys, values)))
        return torch.cat(outputs)[None]


class _Select(torch.autograd.Function):
    """`index_select` that sums the gradients of a repeated row in fp32. torch's would round after each addition."""

    @staticmethod
    def forward(ctx: Any, states: Tensor, sources: Tensor) -> Tensor:
        ctx.sources = sources
        ctx.shape = states.shape
        return states.index_select(0, sources)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None]:
        total = gradient.new_zeros(ctx.shape, dtype=torch.float32).index_add_(0, ctx.sources, gradient.float())
        return total.to(gradient.dtype), None
