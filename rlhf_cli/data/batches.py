"""Which rows make which step, how they are spread over ranks and micro-batches, and the tensors of a micro-batch.

A micro-batch is a list of bins, a bin a list of rows: one row without packing, several with it. T positions; position t
predicts the token at t + 1, so targets[t] is input_ids[t + 1].
"""

from __future__ import annotations

import heapq
import math
from bisect import bisect_left, insort
from collections.abc import Iterator, Sequence
from functools import lru_cache, partial
from itertools import accumulate, chain
from typing import Any, NamedTuple

import numpy as np
import torch

from rlhf_cli.data.arrays import ComparisonRows, TokenRows
from rlhf_cli.data.images import Images
from rlhf_cli.options.schedule import steps_per_epoch
from rlhf_cli.options.schema.data import DEFAULT_WINDOW, TextDataConfig
from rlhf_cli.options.schema.options import AutoLength

Bin = list[int]
MicroBatch = list[Bin]
Span = tuple[int, int]  # items start to end - 1 of a sorted list
WINDOW_MICRO_BATCHES = 16
IGNORED = -100  # torch's default ignore_index


def epoch_order(rows: np.ndarray, seed: int, epoch: int) -> np.ndarray:
    """The rows (N,) of one epoch in their order, which depends on the seed and the epoch only."""
    return np.random.default_rng([seed, epoch]).permutation(rows)


class BatchSchedule:
    """The rows that each step of a training takes: a function of the step, which is all that a resumed run needs."""

    def __init__(self, repeats: np.ndarray, global_batch_size: int, seed: int):
        """repeats (N,): how often an epoch sees each row."""
        rows = np.repeat(np.arange(len(repeats)), repeats)
        self.rows_per_epoch, self.global_batch_size = len(rows), global_batch_size
        self.steps_per_epoch = steps_per_epoch(len(rows), global_batch_size)
        self._order = lru_cache(maxsize=1)(partial(epoch_order, rows, seed))

    def epoch(self, step: int) -> float:
        """Passes over the data after `step` steps."""
        return step / self.steps_per_epoch

    def rows(self, step: int) -> np.ndarray:
        """Rows (B,) of the global batch of step `step`, 0 is the first."""
        epoch, batch = divmod(step, self.steps_per_epoch)
        start = batch * self.global_batch_size
        return self._order(epoch)[start : start + self.global_batch_size]


def windows(num_rows: int, micro_batch_size: int, world_size: int) -> Iterator[np.ndarray]:
    """All rows in file order, as many at a time that sorting them by length saves padding."""
    size = micro_batch_size * world_size * WINDOW_MICRO_BATCHES
    for start in range(0, num_rows, size):
        yield np.arange(start, min(start + size, num_rows))


def pack_length(data: TextDataConfig, lengths: np.ndarray) -> int | None:
    """Return the tokens in one packed sequence, or None without packing.

    With `data.max_length=auto` this follows the longest of the rows' `lengths`, not the model's context length.
    """
    if not data.packing:
        return None
    if isinstance(data.max_length, AutoLength):
        return min(int(data.max_length), max(DEFAULT_WINDOW, int(lengths.max())))
    return data.max_length


def split_batch(
    rows: np.ndarray, lengths: np.ndarray, world_size: int, micro_batch_size: int, pack_length: int | None = None
) -> list[list[MicroBatch]]:
    """Spread one global batch over ranks and micro-batches, as split_groups does with bins for groups:
    [rank][micro-batch]. Every rank has equally many, some may be empty.

    rows (B,): row numbers; lengths (B,): their tokens. pack_length: capacity of a bin, None = one row each.
    """
    bins = [[i] for i in range(len(rows))] if pack_length is None else _pack(lengths, pack_length, world_size)
    sizes = np.array([int(lengths[b].sum()) for b in bins], np.int64)
    spread = split_groups(np.arange(len(bins)), np.ones_like(sizes), sizes, world_size, micro_batch_size, 1)
    return [[[[int(rows[i]) for i in bins[b]] for b in micro] for micro in rank] for rank in spread]


def split_groups(
    groups: np.ndarray,
    counts: np.ndarray,
    longest: np.ndarray,
    world_size: int,
    micro_batch_size: int,
    sequences_per_row: int,
    shared_lengths: np.ndarray | None = None,
) -> list[list[list[int]]]:
    """Spread groups of sequences which stay together: [rank][micro-batch] = group numbers, each once, with equal work
    for the ranks.

    A micro-batch holds micro_batch_size * sequences_per_row sequences on average, so that a ranking of nine answers
    counts for what it costs. Groups are sorted by length and cut so that the largest micro-batch, padding included, is
    as small as possible: those of long sequences hold fewer of them.

    groups (B,): group numbers; counts (B,): their sequences; longest (B,): tokens of their longest sequence.
    shared_lengths (B,): tokens of each group where a group is one row that holds its prompt once.
    """
    sizes, widths = (longest, counts) if shared_lengths is None else (shared_lengths, np.ones_like(counts))
    fits = math.ceil(int(counts.sum()) / (sequences_per_row * micro_batch_size * world_size))
    per_rank = max(1, min(fits, math.ceil(len(groups) / world_size)))
    return split_padded(groups, sizes, widths, world_size, per_rank)


def split_padded(
    groups: np.ndarray, lengths: np.ndarray, counts: np.ndarray, world_size: int, per_rank: int
) -> list[list[list[int]]]:
    """Cut groups (B,) of `counts` sequences of `lengths` tokens into `per_rank` padded micro-batches for each rank."""
    order = np.argsort(-lengths, kind="stable")
    sizes = lengths[order].tolist()
    widths = counts[order].tolist()
    runs = _cut(sizes, widths, per_rank * world_size)
    costs = [sum(widths[start:end]) * sizes[start] if end > start else 0 for start, end in runs]
    ranks: list[list[list[int]]] = [[] for _ in range(world_size)]
    loads = [0] * world_size
    for first in range(0, len(runs), world_size):
        # Neighbours in size run at the same time (ranks wait for each other); the largest goes to the least loaded.
        neighbours = sorted(range(first, first + world_size), key=lambda m: -costs[m])
        for m, rank in zip(neighbours, sorted(range(world_size), key=lambda r: (loads[r], r)), strict=True):
            ranks[rank].append(groups[order[slice(*runs[m])]].tolist())
            loads[rank] += costs[m]
    return ranks


def best_fit_decreasing(lengths: np.ndarray, capacity: int) -> list[Bin]:
    """Longest first, each into the fullest bin that still holds it (at most 11/9 of the fewest + 1: Johnson 1973)."""
    bins: list[Bin] = []
    room: list[tuple[int, int]] = []  # (tokens left, bin), ascending
    for i in np.argsort(-lengths, kind="stable").tolist():
        length = int(lengths[i])
        assert length <= capacity, f"row of {length} tokens in bins of {capacity}"
        at = bisect_left(room, (length, -1))
        if at < len(room):
            left, number = room.pop(at)
        else:
            left, number = capacity, len(bins)
            bins.append([])
        bins[number].append(i)
        insort(room, (left - length, number))
    return bins


def _pack(lengths: np.ndarray, capacity: int, world_size: int) -> list[Bin]:
    """As few bins as best-fit-decreasing finds; where these cannot be dealt out evenly, the next number that can,
    equally full: a rank without a bin would only wait."""
    bins = best_fit_decreasing(lengths, capacity)
    even = math.ceil(len(bins) / world_size) * world_size
    if even == len(bins) or even > len(lengths):
        return bins
    return spread_evenly(lengths, capacity, even) or bins


def spread_evenly(lengths: np.ndarray, capacity: int, num_bins: int) -> list[Bin] | None:
    """Longest first, each into the emptiest bin; None if one overflows."""
    bins: list[Bin] = [[] for _ in range(num_bins)]
    loads = [(0, number) for number in range(num_bins)]
    for i in np.argsort(-lengths, kind="stable").tolist():
        load, number = heapq.heappop(loads)
        if load + int(lengths[i]) > capacity:
            return None
        bins[number].append(i)
        heapq.heappush(loads, (load + int(lengths[i]), number))
    return bins


def _cut(sizes: list[int], counts: list[int], parts: int) -> list[Span]:
    """`parts` runs of items of descending size whose padded cost, sequences x largest, has the lowest maximum."""
    num_items = len(sizes)
    if num_items <= parts:
        return [(min(i, num_items), min(i + 1, num_items)) for i in range(parts)]
    before = [0, *accumulate(counts)]  # sequences in front of each item
    low = max(size * count for size, count in zip(sizes, counts, strict=True))
    high = before[-1] * sizes[0]
    while low < high:
        middle = (low + high) // 2
        low, high = (low, middle) if len(_runs(sizes, before, middle)) <= parts else (middle + 1, high)
    runs = _runs(sizes, before, low)
    while len(runs) < parts:
        start, end = max(
            (r for r in runs if r[1] - r[0] > 1), key=lambda r: (before[r[1]] - before[r[0]]) * sizes[r[0]]
        )
        runs.remove((start, end))
        runs += [(start, (start + end) // 2), ((start + end) // 2, end)]
    return sorted(runs)


def _runs(sizes: list[int], before: list[int], most: int) -> list[Span]:
    """Greedy runs of descending sizes, each with a padded cost of at most `most`."""
    runs, start = [], 0
    for i in range(1, len(sizes) + 1):
        if i == len(sizes) or (before[i + 1] - before[start]) * sizes[start] > most:
            runs.append((start, i))
            start = i
    return runs


# --- tensors


class Batch(NamedTuple):
    """input_ids, position_ids, targets (B, T) int64; targets are shifted, IGNORED where nothing is learned.

    There is no attention mask. Padding stands behind the tokens, where causal attention never looks, and without a mask
    the kernels that need none can run. In packed batches position_ids that start again at 0 part the documents
    (transformers keeps attention inside them with use_cache=False and no mask). images: of all rows, in order.
    """

    input_ids: torch.Tensor
    position_ids: torch.Tensor
    targets: torch.Tensor
    images: Images = ()

    def to(self, device: torch.device) -> Batch:
        """Move the tokens. The forward pass reads the rest on the CPU first."""
        return self._replace(input_ids=self.input_ids.to(device, non_blocking=True))

    @property
    def model_inputs(self) -> dict[str, Any]:
        """See models/heads/lm_head.py."""
        return {name: getattr(self, name) for name in ("input_ids", "position_ids", "targets", "images")}


def collate(
    source: TokenRows,
    micro_batch: Sequence[Sequence[int]],
    pad_id: int,
    *,
    packed: bool = False,
    flatten: bool = False,
) -> Batch:
    """One micro-batch. packed: the rows of a bin stand one after the other, the padding behind is one more document.
    flatten: all bins in one row (1, T), for attention kernels that know document bounds.

    An empty micro-batch (its rank has to take part all the same) gives one padding token that counts nothing.
    """
    bins = [[source.row(index) for index in rows] for rows in micro_batch] or [[]]
    if flatten:
        bins = [list(chain.from_iterable(bins))]
    assert packed or all(len(documents) <= 1 for documents in bins), "several rows in a bin need packed=True"
    width = max(1, *(sum(len(ids) for ids, _ in documents) for documents in bins))
    lines = []
    for documents in bins:
        lengths = [len(ids) for ids, _ in documents]
        lengths.append(width - sum(lengths))  # padding
        input_ids = np.concatenate([*(ids for ids, _ in documents), np.full(lengths[-1], pad_id)])
        position_ids = np.concatenate([np.arange(length) for length in lengths]) if packed else np.arange(width)
        # Never True where a document begins, so that its first token is not predicted by the last of another.
        trained = np.concatenate([*(trained for _, trained in documents), np.zeros(lengths[-1], np.bool_)])
        targets = np.where(np.append(trained[1:], False), np.roll(input_ids, -1), IGNORED)
        lines.append((input_ids, position_ids, targets))
    input_ids, position_ids, targets = (np.stack(tensor) for tensor in zip(*lines, strict=True))
    images = tuple(image for rows in micro_batch for index in rows for image in source.images_of(index))
    tensor = torch.from_numpy
    return Batch(tensor(input_ids), tensor(position_ids), tensor(targets), images)


class GroupBatch(NamedTuple):
    """N sequences of n groups, to compute their scores, or the log-probabilities of their answers.

    input_ids, position_ids, targets (R, T) int64, right padded, without attention mask as in Batch. Each sequence has
    a row, and `shared` is None; or one row holds all groups, each with its common start only once, and `shared` has the
    length of that start and of each sequence behind it (models/layout/shared_prefix.py).

    rows, last (N,) int64: the row of each sequence, and where in it its last token stands, at which its score is read.
    targets are the tokens of answers, behind what is shared; counts (N): how many a sequence has, one after the other.
    sequences (N,): its number among all. ranks (N,) float64, prompt_ids (N,) int64: number of the group in this batch;
    the sequences of a group stand together, those of a pair chosen first. margins (n,) float64, labels (n,) int64.
    images: in the order of their tokens.

    A batch without groups still has one row, of one padding token, which rows and last name. So in every batch
    scores[: len(ranks)] are the scores that count.
    """

    input_ids: torch.Tensor
    position_ids: torch.Tensor
    targets: torch.Tensor
    shared: list[tuple[int, list[int]]] | None
    rows: torch.Tensor
    last: torch.Tensor
    counts: list[int]
    sequences: np.ndarray
    images: Images
    ranks: torch.Tensor
    prompt_ids: torch.Tensor
    margins: torch.Tensor
    labels: torch.Tensor


def collate_groups(
    source: ComparisonRows, groups: Sequence[int], pad_id: int, starts: np.ndarray | None = None
) -> GroupBatch:
    """Build the batch of these groups, in their order.

    Args:
        starts: For every group in `source`, the number of leading tokens that its sequences share, shape (G,). The
            batch holds these tokens only once. None gives each sequence a row of its own.
    """
    group_numbers = np.array(groups, np.int64)
    sequences = np.array([sequence for group in groups for sequence in source.sequences(group)], np.int64)
    shared = None
    if starts is None or not len(groups):
        lines = [[_piece(source, sequence, 0)] for sequence in sequences.tolist()]
        image_groups = source.owners[sequences]
    else:
        line, shared = _shared_line(source, groups, starts)
        lines = [line]
        image_groups = group_numbers
    padded = _pad_lines(lines, pad_id)
    rows, last = _last_tokens(lines).T
    return GroupBatch(
        input_ids=padded.input_ids,
        position_ids=padded.position_ids,
        targets=padded.targets,
        shared=shared,
        rows=torch.from_numpy(rows),
        last=torch.from_numpy(last),
        counts=[int((piece.targets != IGNORED).sum()) for line in lines for piece in line if not piece.is_common],
        sequences=sequences,
        images=tuple(image for group in image_groups.tolist() for image in source.images_of(group)),
        ranks=torch.from_numpy(source.ranks[sequences]),
        prompt_ids=torch.from_numpy(np.repeat(np.arange(len(groups)), source.counts[group_numbers])),
        margins=torch.from_numpy(source.margins[group_numbers]),
        labels=torch.from_numpy(source.labels[group_numbers]),
    )


class _Piece(NamedTuple):
    """Consecutive tokens of a row: the common start of a group, or a sequence behind that start."""

    input_ids: np.ndarray
    position_ids: np.ndarray
    targets: np.ndarray
    is_common: bool = False


def _piece(source: ComparisonRows, sequence: int, first: int) -> _Piece:
    """A sequence from its token `first` on."""
    ids = source.ids(sequence)
    offset = int(source.offsets[sequence])
    trained = source.trained[offset + first + 1 : offset + len(ids)]
    targets = np.append(np.where(trained, ids[first + 1 :], IGNORED), [IGNORED])
    return _Piece(ids[first:], np.arange(first, len(ids)), targets)


def _pad_lines(lines: list[list[_Piece]], pad_id: int) -> Batch:
    """Join the pieces of each row and pad it on the right. An empty batch gets one padding token."""
    lengths = [sum(len(piece.input_ids) for piece in line) for line in lines]
    num_rows = max(1, len(lines))
    width = max(lengths, default=1)
    input_ids = np.full((num_rows, width), pad_id, np.int64)
    targets = np.full((num_rows, width), IGNORED, np.int64)
    # Positions run on through the padding: a restart at 0 reads as a packed document, which takes a mask.
    position_ids = np.tile(np.arange(width), (num_rows, 1))
    for row, (line, length) in enumerate(zip(lines, lengths, strict=True)):
        input_ids[row, :length] = np.concatenate([piece.input_ids for piece in line])
        position_ids[row, :length] = np.concatenate([piece.position_ids for piece in line])
        targets[row, :length] = np.concatenate([piece.targets for piece in line])
    return Batch(torch.from_numpy(input_ids), torch.from_numpy(position_ids), torch.from_numpy(targets))


def _last_tokens(lines: list[list[_Piece]]) -> np.ndarray:
    """Return the row and column of each sequence's last token, shape (N, 2), or of an empty batch's padding token."""
    places = []
    for row, line in enumerate(lines):
        end = 0
        for piece in line:
            end += len(piece.input_ids)
            if not piece.is_common:
                places.append((row, end - 1))
    return np.array(places or [(0, 0)], np.int64)


def _shared_line(
    source: ComparisonRows, groups: Sequence[int], starts: np.ndarray
) -> tuple[list[_Piece], list[tuple[int, list[int]]]]:
    """The pieces of one row that holds the common start of each group once, and GroupBatch.shared."""
    line = []
    shared = []
    for group in groups:
        members = source.sequences(group)
        first = min(int(starts[group]), int(source.lengths[members].min()) - 1)  # each keeps a token of its own
        own = [_piece(source, sequence, first) for sequence in members]
        line += [_Piece(source.ids(members[0])[:first], np.arange(first), np.full(first, IGNORED), True), *own]
        shared.append((first, [len(piece.input_ids) for piece in own]))
    return line, shared
