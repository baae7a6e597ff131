"""Attention with sinks or a soft cap, which SDPA lacks, for one block of queries at a time.

The backward pass computes each block's scores again, so memory is linear in the length, on any device.

Shapes: B rows, T queries, S >= T keys; H query heads, K key/value heads, D head width.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor
from torch.utils.checkpoint import checkpoint

from rlhf_cli.models.layout.varlen import Spans

SCORES_PER_KEY = 4096  # of a block, over all heads: 256 MiB in fp32 for 16,384 keys
MAX_BLOCK = 256  # a larger block computes more scores that the causal mask then hides


def block_size(num_heads: int) -> int:
    """The most queries of a block."""
    return max(1, min(MAX_BLOCK, SCORES_PER_KEY // num_heads))


class Blockwise(NamedTuple):
    """The attention of one layer.

    Attributes:
        window: How many keys a query sees at most, its own included.
        softcap: Scores become softcap x tanh(scores / softcap).
        sinks: Shape (H,); each head's score for one more key, whose value is zero.
    """

    scale: float | None = None
    window: int | None = None
    softcap: float | None = None
    sinks: Tensor | None = None
    dropout: float = 0.0

    def rows(self, query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        """Queries (B, H, T, D), which belong to the last keys and values (B, K, S, D) -> (B, T, H, D)."""
        last = np.arange(key.shape[2] - query.shape[2], key.shape[2])
        return self._over_ranges(query, key, value, np.zeros_like(last), last)

    def varlen(self, query: Tensor, key: Tensor, value: Tensor, spans: Spans) -> Tensor:
        """As `varlen.AttendVarlen`. Short sequences share a block."""
        query_starts = np.array(spans.query_starts.tolist())
        key_starts = np.array(spans.key_starts.tolist())
        counts = np.diff(query_starts)
        first = key_starts[:-1].repeat(counts)
        last = np.arange(len(query)) + (key_starts - query_starts)[1:].repeat(counts)
        query, key, value = (states.transpose(0, 1)[None] for states in (query, key, value))
        return self._over_ranges(query, key, value, first, last).squeeze(0)

    def masked(self, query: Tensor, key: Tensor, value: Tensor, mask: Tensor) -> Tensor:
        """As `rows`, with a boolean or additive mask (B, 1, T, S) in place of the causal order and the window."""
        size = block_size(query.shape[1])
        blocks = zip(query.split(size, dim=2), mask.split(size, dim=2), strict=True)
        return torch.cat([self._recomputed(block, key, value, part, None) for block, part in blocks], dim=1)

    def _over_ranges(self, query: Tensor, key: Tensor, value: Tensor, first: np.ndarray, last: np.ndarray) -> Tensor:
        """Query i sees the keys first[i] to last[i]. Neither array descends."""
        if self.window is not None:
            first = np.maximum(first, last - self.window + 1)
        bounds = torch.from_numpy(np.stack([first, last])).to(query.device, non_blocking=True)
        size = block_size(query.shape[1])
        starts = [0]
        while starts[-1] < len(last):  # a block also ends where the keys jump over a shared prefix
            starts.append(int(np.searchsorted(last, last[starts[-1]] + size)))
        outputs = []
        for start, block in zip(starts[:-1], query.split(np.diff(starts).tolist(), dim=2), strict=True):
            end = start + block.shape[2]
            seen = slice(int(first[start]), int(last[end - 1]) + 1)
            own_bounds = bounds[:, start:end, None] - seen.start
            outputs.append(self._recomputed(block, key[:, :, seen], value[:, :, seen], None, own_bounds))
        return torch.cat(outputs, dim=1)

    def _recomputed(
        self, query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None, bounds: Tensor | None
    ) -> Tensor:
        inputs = (query, key, value, mask, bounds)
        if not torch.is_grad_enabled():
            return self._block(*inputs)
        output: Tensor = checkpoint(self._block, *inputs, use_reentrant=False, preserve_rng_state=self.dropout > 0)
        return output

    def _block(self, query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None, bounds: Tensor | None) -> Tensor:
        """The formula, with either a mask or the first and last key of each query, (2, T, 1)."""
        by_key = (*key.shape[:2], -1)  # the heads that share keys are rows of one product
        by_query = (*query.shape[:3], -1)
        scale = query.shape[3] ** -0.5 if self.scale is None else self.scale
        products = (query.reshape(*by_key, query.shape[3]) @ key.mT).view(by_query)
        scores = products.to(torch.promote_types(query.dtype, torch.float32))
        scores = scores * scale if self.softcap is None else (scores * (scale / self.softcap)).tanh_() * self.softcap
        if bounds is not None:
            places = torch.arange(key.shape[2], device=key.device)
            mask = (places >= bounds[0]) & (places <= bounds[1])
        assert mask is not None
        if mask.dtype == torch.bool:
            scores.masked_fill_(~mask, torch.finfo(scores.dtype).min)  # finite, since padding may see no key
        else:
            scores += mask
        if self.sinks is None:
            weights = scores.softmax(-1)
        else:
            scores = torch.cat([scores, self.sinks[:, None, None].expand(by_query)], dim=-1)
            weights = scores.softmax(-1)[..., :-1]
        weights = F.dropout(weights.to(value.dtype), self.dropout)
        return (weights.reshape(*by_key, key.shape[2]) @ value).view(by_query).transpose(1, 2)
