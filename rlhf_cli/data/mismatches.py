"""Prompts joined with the responses of other rows, from which KTO estimates the KL to its reference."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from hashlib import blake2b

import numpy as np

from rlhf_cli.data.arrays import ComparisonRows, Tokens


class Mismatches:
    """Within each batch, every row's prompt gets the responses of the row before it, and the first those of the last.

    The rows of all batches are numbered consecutively, and so are their sequences.

    Args:
        batches: Row numbers of `source`.
        max_length: Tokens at which a sequence is truncated.
    """

    def __init__(self, source: ComparisonRows, batches: Iterable[np.ndarray], max_length: int):
        batches = list(batches)
        self.source = source
        self.max_length = max_length
        self._prompts = np.concatenate(batches)
        self._responses = np.concatenate([np.roll(rows, 1) for rows in batches])
        self._first_rows = np.cumsum([0, *map(len, batches)])
        self._first_sequences = np.concatenate([[0], source.counts[self._responses].cumsum()])

    def __len__(self) -> int:
        return len(self._prompts)

    @property
    def digest(self) -> str:
        """Identifies the rows, given the source."""
        return blake2b(np.stack([self._prompts, self._responses]).tobytes(), digest_size=16).hexdigest()

    def of_batch(self, batch: int) -> tuple[np.ndarray, slice]:
        """The numbers of a batch's rows, and of their sequences."""
        start, end = self._first_rows[batch : batch + 2]
        return np.arange(start, end), slice(self._first_sequences[start], self._first_sequences[end])

    def rows(self, numbers: np.ndarray) -> ComparisonRows:
        """These rows, with the place and labels of their responses."""
        source = self.source
        owners = self._responses[numbers]
        sequences = [sequence for row in owners for sequence in source.sequences(row)]
        prompts = np.repeat(self._prompts[numbers], source.counts[owners])
        joined = [self._join(row, sequence) for row, sequence in zip(prompts, sequences, strict=True)]
        of_rows = ("margins", "labels", "row_numbers", "sources", "repeats", "lines")
        return replace(
            source,
            input_ids=np.concatenate([ids for ids, _ in joined]),
            trained=np.concatenate([trained for _, trained in joined]),
            offsets=np.cumsum([0, *(len(ids) for ids, _ in joined)]),
            groups=np.cumsum([0, *source.counts[owners]]),
            images=None
            if source.images is None
            else [source.images_of(row) for row in self._prompts[numbers].tolist()],
            weights=None,
            ranks=source.ranks[sequences],
            sequence_digests=source.sequence_digests[sequences],
            **{name: getattr(source, name)[owners] for name in of_rows},
        )

    def _join(self, prompt_row: int, sequence: int) -> Tokens:
        prompt = self.source.prompt_ids(prompt_row)
        ids, trained = self.source.tokens_of(sequence)
        start = len(self.source.prompt_ids(self.source.owners[sequence]))
        joined = np.concatenate([prompt, ids[start:]])
        is_trained = np.concatenate([np.zeros(len(prompt), np.bool_), trained[start:]])
        return Tokens(joined[: self.max_length], is_trained[: self.max_length])
