"""The division of a prefill into forward passes."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from rlhf_cli.data.token_budget import cut_by_padding

CACHED_PER_TOKEN = 4
# A GPU computes this many tokens, divided by the squared hidden size, while the host launches a pass: 256 at 4096.
PASS_WORK = 2**32


def prefill_chunks(lengths: np.ndarray, cached: np.ndarray, max_tokens: int, hidden_size: int) -> Iterator[np.ndarray]:
    """Indices of the prompts that have tokens to read, the longest first, in chunks of max_tokens with padding.

    Prompts with cached tokens go apart from the others, which need no mask. A pass copies one layer's cached tokens at
    a time, and CACHED_PER_TOKEN of them count as one token. A chunk ends before its padding costs more than a pass.
    """
    new = lengths - cached
    order = np.argsort(-new, kind="stable")
    order = order[new[order] > 0]
    for left in (order[cached[order] == 0], order[cached[order] > 0]):
        while len(left):
            count = max(1, max_tokens // int(new[left[0]] + cached[left].max() // CACHED_PER_TOKEN))
            count = next(cut_by_padding(new[left[:count]], PASS_WORK // hidden_size**2)).stop
            yield left[:count]
            left = left[count:]
