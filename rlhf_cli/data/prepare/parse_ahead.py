"""Parse rows in the workers that tokenize them, with the result of a single process.

A worker parses against its own copies of the sources. If a row fails there or changes their statistics, as a warning or
a new column does, the main process parses it again. So only the main process counts and reports, in the rows' order.
"""

from __future__ import annotations

import pickle
from collections.abc import Generator, Iterator, Sequence
from contextlib import closing, suppress
from copy import deepcopy
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple, NoReturn

from rlhf_cli.data.prepare import parallel
from rlhf_cli.data.prepare.examples import (
    Example,
    Outcome,
    RawRow,
    RowParser,
    ToExample,
    checked_example,
    kept_examples,
    parsed_rows,
    raw_rows,
    read_examples,
)
from rlhf_cli.data.prepare.images import FoundMedia, raise_found_media
from rlhf_cli.data.prepare.workers import map_chunks
from rlhf_cli.data.read.image_files import ImageFiles
from rlhf_cli.data.read.json_files import JsonLine
from rlhf_cli.data.read.sources import Source, SourceStats
from rlhf_cli.data.read.streams import file_type
from rlhf_cli.data.rows import PairRow, RowError
from rlhf_cli.errors import RlhfError
from rlhf_cli.options.schema.data import TokenSourceConfig


class _Warning(NamedTuple):
    """A reader's warning, which waits for the rows before it."""

    source: Source
    text: str
    subject: str


class _Chunk(NamedTuple):
    items: list[RawRow | _Warning]
    size: int


class _NoImages(ImageFiles):
    """Ends a pass over data that was taken for text before an image is opened or downloaded."""

    def find(self, source: str | bytes, folder: Path) -> NoReturn:
        raise FoundMedia


def parse_examples(
    data: TokenSourceConfig,
    sources: Sequence[Source],
    to_example: ToExample,
    encode: parallel.Encode | None,
    row_format: str | None = None,
    tokenizer: object = None,
) -> Iterator[Example]:
    """Yield `read_examples` of `parsed_rows`.

    Args:
        to_example: Must keep no state outside the source's statistics, except for tokenized rows.
        encode: Is applied by the workers that parse. With None, no process is started.
    """
    # How an image column is read depends on the rows before, and a document may be cut before it is tokenized.
    is_text = data.images == "ignore" or all(source.on_media is raise_found_media for source in sources)
    has_documents = any(file_type(file) == ".txt" for source in sources for file in source.files)
    if encode is None or has_documents or not is_text:
        yield from read_examples(data, parsed_rows(data, sources, row_format, tokenizer), to_example)
        return
    worker = _Worker(data, sources, to_example, encode, row_format)
    parser = RowParser(data, row_format, _NoImages(data))

    def parse_again(source: Source, raw: RawRow, ahead: Outcome | None) -> Outcome:
        parsed = parser.parse(source, raw)
        outcome = parsed if isinstance(parsed, RowError) else checked_example(data, to_example, source, parsed)
        return ahead if ahead and isinstance(outcome, Example) else outcome

    def outcomes() -> Generator[tuple[Source, Outcome]]:
        for source in sources:
            source.stats = SourceStats()
        chunks = _read_chunks(data, sources, row_format, tokenizer)
        for chunk, results in map_chunks(worker.run, chunks, _rows_for_worker, lambda chunk: chunk.size):
            for item, (outcome, is_final) in zip(chunk.items, results, strict=True):
                if isinstance(item, _Warning):
                    item.source.warn(item.text, item.subject)
                    continue
                source = sources[item.source_index]
                source.stats.rows += 1
                if isinstance(outcome, Example):
                    outcome.source = source
                yield source, outcome if outcome and is_final else parse_again(source, item, outcome)

    with closing(outcomes()) as stream:  # or a traceback would keep the workers alive
        yield from kept_examples(data, stream)


def _read_chunks(
    data: TokenSourceConfig, sources: Sequence[Source], row_format: str | None, tokenizer: object
) -> Iterator[_Chunk]:
    """Group the raw rows by size. If reading fails, everything before the error is still yielded."""
    items: list[RawRow | _Warning] = []
    size = 0

    def postpone(source: Source, text: str, subject: str) -> None:
        items.append(_Warning(source, text, subject))

    copies = [source.detached(partial(postpone, source)) for source in sources]
    try:
        for raw in raw_rows(data, copies, row_format, tokenizer):
            items.append(raw)
            size += parallel.EXAMPLE_SIZE + _size(raw)
            if size >= parallel.CHUNK_SIZE:
                yield _Chunk(items, size)
                items = []
                size = 0
    except Exception:
        yield _Chunk(items, size)
        raise
    if items:
        yield _Chunk(items, size)


def _size(raw: RawRow) -> int:
    if isinstance(raw.row, RowError):
        return 0
    return len(raw.row.text if isinstance(raw.row, JsonLine) else pickle.dumps(raw.row.values))


def _rows_for_worker(chunk: _Chunk) -> list[RawRow | None]:
    """Tokenized rows stay in the main process, since `TokenCheck` compares them with each other."""
    return [item if isinstance(item, RawRow) and item.format != "tokenized" else None for item in chunk.items]


class _Worker:
    """Each process gets its chunks in order, so the main process knows all that its statistics already have."""

    def __init__(
        self,
        data: TokenSourceConfig,
        sources: Sequence[Source],
        to_example: ToExample,
        encode: parallel.Encode,
        row_format: str | None,
    ):
        self._data = data
        self._to_example = to_example
        self._encode = encode
        self._sources = [source.detached(lambda text, subject: None) for source in sources]
        self._last_stats = [SourceStats() for _ in sources]
        # The check of a pair without a prompt reads the whole file, which only the main process should do.
        self._parser = RowParser(replace(data, allow_missing_prompt=True), row_format, _NoImages(data))

    def run(self, rows: list[RawRow | None]) -> list[tuple[Outcome | None, bool]]:
        """Return the outcome of each row, if it has one, and whether it is final."""
        results = [(None, False) if raw is None else self._parse(raw) for raw in rows]
        examples = [outcome for outcome, _ in results if isinstance(outcome, Example)]
        with suppress(RlhfError):  # it recurs in `Tokenization.chunks`, unless the row is a duplicate
            parallel.assign_tokens(examples, self._encode([text for example in examples for text in example.texts]))
        return results

    def _parse(self, raw: RawRow) -> tuple[Outcome | None, bool]:
        source = self._sources[raw.source_index]
        last_stats = self._last_stats[raw.source_index]
        outcome = None
        lacks_prompt = False
        with suppress(RlhfError, FoundMedia):
            parsed = self._parser.parse(source, raw)
            lacks_prompt = isinstance(parsed, PairRow) and parsed.prompt is None and not self._data.allow_missing_prompt
            if not isinstance(parsed, RowError):
                outcome = checked_example(self._data, self._to_example, source, parsed)
        is_valid = outcome is not None and not lacks_prompt
        if source.stats == last_stats:
            return outcome, is_valid
        if is_valid:
            self._last_stats[raw.source_index] = deepcopy(source.stats)
        else:  # the main process may reject the row before it records anything
            source.stats = deepcopy(last_stats)
        return outcome, False
