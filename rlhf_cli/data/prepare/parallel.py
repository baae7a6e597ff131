"""Tokenize a stream of examples on all cores, keep their statistics, and report progress."""

from __future__ import annotations

import sys
import time
from collections import Counter
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import closing
from datetime import timedelta
from functools import cached_property, partial
from itertools import chain, islice

import numpy as np

from rlhf_cli.data import rows
from rlhf_cli.data.arrays import Tokens
from rlhf_cli.data.prepare.examples import Example
from rlhf_cli.data.prepare.summary import Report
from rlhf_cli.data.prepare.workers import map_chunks
from rlhf_cli.data.read.sources import Source, estimated_rows, raise_unless_skipped
from rlhf_cli.data.render.renderer import DROPS_SYSTEM
from rlhf_cli.data.render.score_token import (
    OWN_TOKEN,
    ScoreToken,
    tokenize_for_training,
)
from rlhf_cli.data.render.templates import Template
from rlhf_cli.data.render.tokenize import EncodedRow, Encoder, Purpose, tokenize_rows
from rlhf_cli.data.rows import RowError
from rlhf_cli.options.schema import SourceConfig

CHUNK_SIZE = 1 << 18  # characters that a worker receives at a time
EXAMPLE_SIZE = 1 << 11  # what an example counts in addition to its characters
IMAGE_SIZE = 1 << 14  # and for each image, which the worker decodes
FIRST_REPORT_SECONDS = 5.0
MAX_REPORT_SECONDS = 60.0

# From an example with all its tokens to the sequences that are used, or to the reason why the example is dropped.
Fit = Callable[[Example], list[Tokens] | str]
Encode = Callable[[list[rows.TrainingRow]], list[EncodedRow | RowError]]


class Tokenization:
    """One pass over examples. Its results do not depend on the number of cores.

    Args:
        sources: All that the examples come from, to estimate the remaining time.
        purpose, loss_on: See `tokenize_rows`.
        score_token: Where the sequences of the purpose "reward" end.
    """

    def __init__(
        self,
        data: SourceConfig,
        sources: Sequence[Source],
        encoder: Encoder,
        template: Template,
        report: Report,
        purpose: Purpose,
        loss_on: str = "auto",
        score_token: ScoreToken = OWN_TOKEN,
    ):
        self._on_bad_row = data.on_bad_row
        self.encode: Encode = partial(tokenize_rows, encoder, template, purpose=purpose, loss_on=loss_on)
        if purpose == "reward":
            self.encode = partial(tokenize_for_training, encoder, template, score_token)
        self._progress = RowProgress("tokenizing", sources, data.limit, report)

    def chunks(self, examples: Generator[Example], fit: Fit) -> Iterator[list[Example]]:
        """Yield all examples in order, each with its sequences; a dropped example has none.

        An example that already has sequences keeps them as its tokens.
        """
        # Reading runs ahead by a number of chunks that depends on the cores, so these counts are added after its own.
        dropped: dict[int, tuple[Source, Counter[str]]] = {}
        for chunk in self._encoded_chunks(examples):
            for example in chunk:
                if (reason := self._finish(example, fit)) is not None:
                    example.sequences = []
                    dropped.setdefault(id(example.source), (example.source, Counter()))[1][reason] += 1
            self._progress.advance(len(chunk))
            yield chunk
        for source, counts in dropped.values():
            source.stats.dropped.update(counts)

    def _encoded_chunks(self, examples: Generator[Example]) -> Iterator[list[Example]]:
        """Start workers only once there is text that was not tokenized while it was parsed."""
        chunks = _in_chunks(examples)
        with closing(examples):  # they may have workers, too
            for first in chunks:
                if not _without_tokens(first):
                    yield first
                    continue
                for chunk, results in map_chunks(self.encode, chain([first], chunks), _texts, _total_size):
                    assign_tokens(_without_tokens(chunk), results)
                    yield chunk

    def _finish(self, example: Example, fit: Fit) -> str | None:
        """Give an example its sequences and count them. Returns the reason if it is dropped."""
        notes: dict[str, None] = {}
        for found in example.encoded:
            if isinstance(found, RowError):
                raise_unless_skipped(found, self._on_bad_row)
                return found.reason
            example.sequences += found.sequences
            example.spans += found.spans
            notes |= dict.fromkeys(found.notes)
        fitted = fit(example)
        if isinstance(fitted, str):
            return fitted
        example.sequences = fitted
        stats = example.source.stats
        stats.kept += 1
        stats.sequences += len(fitted)
        for input_ids, trained in fitted:
            stats.tokens += len(input_ids)
            stats.trained_tokens += int(np.count_nonzero(trained))
        if example.spans:
            stats.images += max(map(len, example.spans))
            stats.image_tokens += sum(span.num_tokens for spans in example.spans for span in spans)
        if example.outline is not None:
            kind, system = example.outline
            stats.add_conversation(kind, "" if DROPS_SYSTEM in notes else system)
        for note in notes:
            stats.template_notes[note] += 1
        return None


def assign_tokens(examples: list[Example], results: list[EncodedRow | RowError]) -> None:
    """Give the examples the results for their texts, in order."""
    remaining = iter(results)
    for example in examples:
        example.encoded = list(islice(remaining, len(example.texts)))


def only_parsing(encode: Encode | None) -> Encode | None:
    """Return the `encode` for a pass that needs no tokens. It uses workers if the given one does."""
    return None if encode is None else lambda texts: []


def exceeds(example: Example, limit: int) -> bool:
    """Whether a sequence of the example is longer than `limit`. The longest such length is kept for the summary."""
    longest = max((len(input_ids) for input_ids, _ in example.sequences), default=0)
    if longest > limit:
        example.source.stats.longest = max(example.source.stats.longest, longest)
    return longest > limit


def cuts_images(example: Example, limit: int) -> bool:
    """Whether the first `limit` tokens of a comparison's sequence would not reach past its last image."""
    return any(spans[-1].end >= limit for spans in example.spans)


def _in_chunks(examples: Iterable[Example]) -> Iterator[list[Example]]:
    """Group examples by size. If reading fails, the examples before the error are still yielded."""
    chunk: list[Example] = []
    size = 0
    try:
        for example in examples:
            chunk.append(example)
            size += example.size + EXAMPLE_SIZE + IMAGE_SIZE * len(example.images)
            if size >= CHUNK_SIZE:
                yield chunk
                chunk = []
                size = 0
    except Exception:
        yield chunk
        raise
    if chunk:
        yield chunk


def _total_size(chunk: list[Example]) -> int:
    return sum(example.size for example in chunk)


def _without_tokens(chunk: list[Example]) -> list[Example]:
    return [example for example in chunk if not (example.sequences or example.encoded)]


def _texts(chunk: list[Example]) -> list[rows.TrainingRow]:
    return [text for example in _without_tokens(chunk) for text in example.bare_texts]


class RowProgress:
    """Prints a line after a few seconds, then at growing intervals."""

    def __init__(self, activity: str, sources: Sequence[Source], limit: int | None, report: Report):
        self._activity = activity
        self._sources = sources
        self._limit = limit
        self._report = report
        self._done = 0
        self._started: float | None = None
        self._due = FIRST_REPORT_SECONDS

    @cached_property
    def _total(self) -> int | None:
        counts = [estimated_rows(source) for source in self._sources]
        if None in counts:
            return None
        return min(sum(filter(None, counts)), self._limit or sys.maxsize)

    def advance(self, count: int) -> None:
        if self._started is None:  # a whole pass to choose the split may precede the first rows
            self._started = time.monotonic()
        self._done += count
        seconds = time.monotonic() - self._started
        if seconds < self._due or not count:
            return
        self._due = seconds + min(seconds, MAX_REPORT_SECONDS)
        rate = self._done / seconds
        line = f"{self._done:,} rows, {rate:,.0f} rows/s"
        if self._total is not None and self._total >= self._done:
            left = timedelta(seconds=round((self._total - self._done) / rate))
            line = f"{self._done:,} of {self._total:,} rows, {rate:,.0f} rows/s, about {left} left"
        self._report(f"data: {self._activity}: {line}")
        sys.stdout.flush()
