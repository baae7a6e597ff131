"""Token sequences with their loss mask, in flat arrays that are usually memory-mapped files."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import compress, pairwise
from typing import Any, NamedTuple

import numpy as np

from rlhf_cli.data.images import Images
from rlhf_cli.ops.sampling import GOLDEN_64, mix_64

OF_GROUPS = ("margins", "labels", "row_numbers", "sources", "lines")  # columns that only `ComparisonRows` have


class Tokens(NamedTuple):
    """input_ids (T,) int32; trained (T,) bool: whether this token is to be predicted (before any shift)."""

    input_ids: np.ndarray
    trained: np.ndarray


@dataclass(frozen=True)
class TokenRows:
    """N sequences, one after the other in flat arrays.

    input_ids (tokens,) int32. trained (tokens,) bool: the loss mask before the shift, never True at the first token of
    a sequence, which nothing predicts. offsets (N + 1,) int64 into both.
    row_digests (N,) uint64: digest of the row's text (windows of one row share it), by which a later stage finds rows
    that an earlier one trained on. repeats (N,) int64: how often an epoch sees each sequence (data.weights).
    images (N,): those whose tokens each sequence has; None if no sequence has any.
    weights (N,) float64: multiply the training loss of each sequence; None if the data has none.
    """

    input_ids: np.ndarray
    trained: np.ndarray
    offsets: np.ndarray
    row_digests: np.ndarray
    repeats: np.ndarray
    images: Sequence[Images] | None = None
    weights: np.ndarray | None = None

    def __len__(self) -> int:
        return len(self.offsets) - 1

    def row(self, index: int) -> Tokens:
        """One sequence: input_ids (T,) and trained (T,)."""
        start, end = self.offsets[index], self.offsets[index + 1]
        return Tokens(self.input_ids[start:end], self.trained[start:end])

    def images_of(self, index: int) -> Images:
        return () if self.images is None else self.images[index]

    def select(self, mask: np.ndarray) -> TokenRows:
        """A copy of the sequences in `mask` (N,)."""
        return _select(self, mask, mask, row_digests=self.row_digests[mask])

    def num_trained(self, rows: Iterable[int]) -> int:
        """Trained tokens of these sequences together, which is the number of targets that `collate` makes of them."""
        return sum(int(self.row(index).trained.sum()) for index in rows)

    def token_weights(self, rows: list[int]) -> np.ndarray:
        """The weight of each trained token of these sequences, in order."""
        assert self.weights is not None
        return np.repeat(self.weights[rows], np.array([self.num_trained([index]) for index in rows], np.int64))

    @cached_property
    def lengths(self) -> np.ndarray:
        """(N,) tokens of each sequence."""
        return np.diff(self.offsets)


@dataclass(frozen=True)
class ComparisonRows:
    """G groups of S sequences: a pair is a group of 2 (chosen first), a ranking of K, a labelled text of 1.

    input_ids (tokens,) int32; offsets (S + 1,) int64 into it. groups (G + 1,) int64: bounds of each group among the
    sequences. ranks (S,) float64: smaller is better (a pair has 0 and 1). margins (G,) float64: 0 where none was given.
    labels (G,) int64: number of the label, -1 where there is none. sequence_digests (S,) uint64: row_digest of what
    supervised training would have trained on in that text, so that rows which an earlier stage trained on are found.
    row_numbers (G,) int64, ascending: number of the row among those read. sources (G,) int32: which entry of data.path.
    repeats (G,) int64: how often an epoch sees each group (data.weights). lines (G,) int64: where the row stands in its
    file. paths: the entries of data.path (or data.eval_path) that sources numbers. trained (tokens,) bool: which tokens
    are of an answer, its end included. images (G,): of each group, whose sequences all have their tokens within the
    first `prompt_lengths`; None if no group has any. weights (G,): see `weights_of`; None if the data has none.
    """

    input_ids: np.ndarray
    offsets: np.ndarray
    groups: np.ndarray
    ranks: np.ndarray
    margins: np.ndarray
    labels: np.ndarray
    sequence_digests: np.ndarray
    row_numbers: np.ndarray
    sources: np.ndarray
    repeats: np.ndarray
    lines: np.ndarray
    paths: tuple[str, ...]
    trained: np.ndarray
    images: Sequence[Images] | None = None
    weights: np.ndarray | None = None

    def __len__(self) -> int:
        return len(self.groups) - 1

    def weights_of(self, groups: Sequence[int] | np.ndarray) -> np.ndarray:
        """The factor of each of these groups' training loss, float64."""
        return np.ones(len(groups)) if self.weights is None else self.weights[np.asarray(groups, np.int64)]

    def images_of(self, group: int) -> Images:
        return () if self.images is None else self.images[group]

    def sequences(self, group: int) -> range:
        """Numbers of the sequences of a group."""
        return range(int(self.groups[group]), int(self.groups[group + 1]))

    def ids(self, sequence: int) -> np.ndarray:
        """Tokens (T,) of one sequence."""
        return self.input_ids[self.offsets[sequence] : self.offsets[sequence + 1]]

    def tokens_of(self, sequence: int) -> Tokens:
        """One sequence with its loss mask."""
        return Tokens(self.ids(sequence), self.trained[self.offsets[sequence] : self.offsets[sequence + 1]])

    def prompt_ids(self, group: int) -> np.ndarray:
        """The tokens before the first trained one, as far as all sequences of a group have them in common."""
        return self.ids(self.groups[group])[: min(self.prompt_lengths[group] + 1, self.common_starts[group])]

    def part(self, start: int, end: int) -> ComparisonRows:
        """Groups start to end - 1, as rows of their own."""
        groups = self.groups[start : end + 1]
        first, last = int(groups[0]), int(groups[-1])
        return replace(
            self,
            offsets=self.offsets[first : last + 1],
            groups=groups - first,
            ranks=self.ranks[first:last],
            sequence_digests=self.sequence_digests[first:last],
            images=None if self.images is None else self.images[start:end],
            weights=None if self.weights is None else self.weights[start:end],
            **{name: getattr(self, name)[start:end] for name in ("repeats", *OF_GROUPS)},
        )

    def select(self, mask: np.ndarray) -> ComparisonRows:
        """A copy of the groups in `mask` (G,)."""
        sequences = mask[self.owners]
        columns = {name: getattr(self, name)[mask] for name in OF_GROUPS}
        columns |= {name: getattr(self, name)[sequences] for name in ("ranks", "sequence_digests")}
        return _select(self, mask, sequences, groups=np.append(0, np.cumsum(self.counts[mask])), **columns)

    def place(self, group: int) -> dict[str, str | int]:
        """Where a row comes from: an entry of data.path, and the number of its line (or row) in the file."""
        return {"path": self.paths[self.sources[group]], "line": int(self.lines[group])}

    def tokens(self, groups: np.ndarray) -> int:
        """Tokens of these groups together."""
        starts, ends = self.offsets[self.groups[groups]], self.offsets[self.groups[groups + 1]]
        return int((ends - starts).sum())

    @cached_property
    def lengths(self) -> np.ndarray:
        """(S,) tokens of each sequence."""
        return np.diff(self.offsets)

    @cached_property
    def counts(self) -> np.ndarray:
        """(G,) sequences of each group."""
        return np.diff(self.groups)

    @cached_property
    def owners(self) -> np.ndarray:
        """(S,) group of each sequence."""
        return np.repeat(np.arange(len(self)), self.counts)

    @cached_property
    def longest(self) -> np.ndarray:
        """(G,) tokens of the longest sequence of each group."""
        return np.maximum.reduceat(self.lengths, self.groups[:-1])

    @cached_property
    def common_starts(self) -> np.ndarray:
        """(G,) tokens that all sequences of a group begin with: of comparisons their prompt."""
        input_ids, offsets, common = np.asarray(self.input_ids), self.offsets.tolist(), []
        for start, end in pairwise(self.groups.tolist()):
            first, *others = (input_ids[a:b] for a, b in pairwise(offsets[start : end + 1]))
            for ids in others:
                length = min(len(first), len(ids))
                different = np.flatnonzero(first[:length] != ids[:length])
                first = first[: different[0] if len(different) else length]
            common.append(len(first))
        return np.array(common, np.int64)

    @cached_property
    def prompt_lengths(self) -> np.ndarray:
        """(G,) tokens that all sequences of a group begin with and that predict no token of an answer."""
        # The first token of a text is predicted by nothing. The last one of a prompt predicts an answer's first.
        first = [int(self.trained[a + 1 : b].argmax()) for a, b in pairwise(self.offsets.tolist())]
        return np.minimum(np.minimum.reduceat(np.array(first, np.int64), self.groups[:-1]), self.common_starts)

    def response_length(self, sequence: int) -> int:
        """The number of tokens from the start of a sequence's last response to its end."""
        ids, trained = self.tokens_of(sequence)
        return len(ids) - response_start(trained)

    def lengths_sharing(self, starts: np.ndarray) -> np.ndarray:
        """(G,) tokens of each group when its first `starts` (G,) tokens are counted once."""
        return np.add.reduceat(self.lengths, self.groups[:-1]) - (self.counts - 1) * starts


def _select[T: (TokenRows, ComparisonRows)](rows: T, mask: np.ndarray, sequences: np.ndarray, **columns: Any) -> T:
    tokens = rows.offsets[0] + np.flatnonzero(np.repeat(sequences, rows.lengths))
    images = None if rows.images is None else list(compress(rows.images, mask))
    return replace(
        rows,
        input_ids=rows.input_ids[tokens],
        trained=rows.trained[tokens],
        offsets=np.append(0, np.cumsum(rows.lengths[sequences])),
        repeats=rows.repeats[mask],
        images=images if images and any(images) else None,
        weights=None if rows.weights is None else rows.weights[mask],
        **columns,
    )


def response_start(trained: np.ndarray) -> int:
    """Where the last response begins, given a loss mask (T,); the last token if there is none."""
    starts = np.flatnonzero(trained & ~np.append(False, trained[:-1]))
    return int(starts[-1]) if len(starts) else len(trained) - 1


def repeats_from_weights(weights: np.ndarray, row_digests: np.ndarray, row_numbers: np.ndarray) -> np.ndarray:
    """How often an epoch sees each sequence, (N,) int64: floor(weight), and once more for a share of the sequences.

    weights (N,): 0.5 = half of the sequences, 1.5 = all and half of them again. Which half is told by a hash of the
    sequence (its row's digest, and its number among the windows of that row), so that no order in the file matters.
    row_numbers (N,): the row each sequence comes from, ascending.
    """
    whole = np.floor(weights).astype(np.int64)
    first_of_row = np.searchsorted(row_numbers, row_numbers, side="left")
    window = (np.arange(len(row_numbers)) - first_of_row).astype(np.uint64)
    share = mix_64(row_digests + window * GOLDEN_64) / 2.0**64
    return whole + (share < weights - whole)
