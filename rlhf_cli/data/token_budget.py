"""Divide the rows of a step into micro-batches that hold at most a number of tokens.

Fewer passes have less overhead, and more passes have less padding. Of the divisions within the budget, the one with the
lowest estimated time is used. It depends only on the rows and the budget, and gives every rank as many passes.

Shapes: G rows.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from itertools import count
from typing import NamedTuple

import numpy as np

from rlhf_cli.data.batches import Bin, MicroBatch, split_padded, spread_evenly

Split = list[list[list[int]]]  # [rank][micro-batch] = indices
Tokens = list[list[int]]  # [rank][micro-batch]


class TokenBudget(NamedTuple):
    """The size of a pass, as the memory plan has chosen it.

    Attributes:
        pass_tokens: The fixed cost of a pass, as the number of tokens that take as long.
        max_sequences: A further limit on the mean number of sequences per pass.
    """

    tokens: int
    pass_tokens: int = 0
    max_sequences: int | None = None


def split_text(
    rows: np.ndarray,
    lengths: np.ndarray,
    world_size: int,
    budget: TokenBudget,
    pack_length: int | None = None,
    flatten: bool = False,
) -> list[list[MicroBatch]]:
    """Like `batches.split_batch`. With packing, the sequences are as long as fills the passes evenly.

    Args:
        flatten: The packed sequences of a micro-batch will be joined into one, so they have no padding.
    """
    if pack_length is None:
        by_rank = split_responses(rows, np.ones_like(lengths), lengths, world_size, budget)
        return [[[[row] for row in micro_batch] for micro_batch in passes] for passes in by_rank]
    capacity = min(pack_length, max(budget.tokens, int(lengths.max(initial=0))))

    def divide(num_passes: int) -> tuple[list[list[MicroBatch]], Tokens]:
        if flatten:
            split, tokens = _unpadded(lengths, world_size, num_passes)
            return [[[[row] for row in rows[batch].tolist()] for batch in passes] for passes in split], tokens
        bins = _even_bins(lengths, capacity, num_passes * world_size)
        sizes = np.array([lengths[indices].sum() for indices in bins], np.int64)
        split, tokens = _padded(np.ones_like(sizes), sizes, world_size, num_passes)
        return [[[rows[bins[index]].tolist() for index in batch] for batch in passes] for passes in split], tokens

    return _fastest(divide, lengths, math.ceil(int(lengths.sum()) / pack_length), world_size, budget)


def split_responses(
    rows: np.ndarray,
    counts: np.ndarray,
    longest: np.ndarray,
    world_size: int,
    budget: TokenBudget,
    shared_lengths: np.ndarray | None = None,
    min_passes: int = 1,
) -> Split:
    """Like `batches.split_groups`: [rank][micro-batch] = numbers from `rows`.

    Args:
        rows, counts, longest: The number of each row, its sequences, and the tokens of the longest, shape (G,).
        shared_lengths: With shared prompts, the tokens of each row, shape (G,). A micro-batch then has no padding.
        min_passes: Of each rank, if there are enough rows.
    """
    sizes = counts * longest
    if shared_lengths is not None:
        # Attention may still pad a row's sequences and copy its prompt, which matters for rankings of many responses.
        sizes = np.maximum(shared_lengths, sizes // 2)

    def divide(num_passes: int) -> tuple[Split, Tokens]:
        if shared_lengths is None:
            return _padded(counts, longest, world_size, num_passes)
        return _unpadded(sizes, world_size, num_passes)

    split = _fastest(divide, sizes, int(counts.sum()), world_size, budget, min_passes)
    return [[rows[batch].tolist() for batch in passes] for passes in split]


def cut_by_padding(lengths: np.ndarray, max_padding: int) -> Iterator[slice]:
    """Cut rows of these lengths (G,) into runs that each need at most `max_padding` tokens to pad them alike."""
    start = longest = total = 0
    for end, length in enumerate(lengths.tolist()):
        if (end + 1 - start) * max(longest, length) - total - length > max_padding:
            yield slice(start, end)
            start = end
            longest = total = 0
        longest = max(longest, length)
        total += length
    if len(lengths):
        yield slice(start, len(lengths))


def _fastest[SplitT](
    divide: Callable[[int], tuple[SplitT, Tokens]],
    sizes: np.ndarray,
    num_sequences: int,
    world_size: int,
    budget: TokenBudget,
    min_passes: int = 1,
) -> SplitT:
    """Find the fastest division within the budget.

    Args:
        divide: Gives the division into so many passes per rank, and the tokens of each.
        sizes: The tokens of each row, shape (G,).
    """
    limit = max(budget.tokens, int(sizes.max(initial=0)))
    tokens_per_rank = int(sizes.sum()) / world_size
    most = max(1, math.ceil(len(sizes) / world_size))  # a row in each pass
    num_passes = max(1, min_passes, math.ceil(tokens_per_rank / limit))
    if budget.max_sequences is not None:
        num_passes = max(num_passes, math.ceil(num_sequences / (budget.max_sequences * world_size)))
    best = None
    best_time = math.inf
    num_passes = min(num_passes, most)
    while num_passes <= most and tokens_per_rank + num_passes * budget.pass_tokens < best_time:
        split, tokens = divide(num_passes)
        slowest = np.max(tokens, axis=0)  # the ranks wait for each other in every pass
        time = int(slowest.sum()) + num_passes * budget.pass_tokens
        if slowest.max() <= limit and time < best_time:
            best = split
            best_time = time
        num_passes += 1 + num_passes // 16
    return divide(most)[0] if best is None else best


def _padded(counts: np.ndarray, lengths: np.ndarray, world_size: int, num_passes: int) -> tuple[Split, Tokens]:
    split = split_padded(np.arange(len(counts)), lengths, counts, world_size, num_passes)
    tokens = [[int(counts[batch].sum() * lengths[batch].max(initial=0)) for batch in passes] for passes in split]
    return split, tokens


def _unpadded(sizes: np.ndarray, world_size: int, num_passes: int) -> tuple[Split, Tokens]:
    bins = spread_evenly(sizes, int(sizes.sum()), num_passes * world_size)
    assert bins is not None
    split = [bins[rank::world_size] for rank in range(world_size)]
    return split, [[int(sizes[batch].sum()) for batch in passes] for passes in split]


def _even_bins(lengths: np.ndarray, capacity: int, multiple: int) -> list[Bin]:
    """Spread rows over the lowest multiple of `multiple` bins that holds them, and drop the empty bins."""
    fewest = max(1, math.ceil(int(lengths.sum()) / (capacity * multiple)))
    tried = (spread_evenly(lengths, capacity, factor * multiple) for factor in count(fewest))
    return [indices for indices in next(filter(None, tried)) if indices]
