"""Parse the rows of sources, filter them, and divide them into training and evaluation examples."""

from __future__ import annotations

import math
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from fractions import Fraction
from functools import cached_property, partial
from itertools import islice
from typing import Any, NamedTuple

import numpy as np

from rlhf_cli.data import rows
from rlhf_cli.data.arrays import Tokens
from rlhf_cli.data.images import Images, digest_of
from rlhf_cli.data.parse import cells
from rlhf_cli.data.parse.fields import Fields
from rlhf_cli.data.parse.formats import detect_format, other_columns, parse_row
from rlhf_cli.data.parse.images import IGNORE, FileImages, RowImages
from rlhf_cli.data.parse.layouts import standard_row, usable_formats
from rlhf_cli.data.parse.tokenized import parse_tokenized
from rlhf_cli.data.parse.unread_images import reject_unfilled_boxes, unread_image_column
from rlhf_cli.data.prepare.conversations import conversation_kind
from rlhf_cli.data.prepare.missing_prompts import SCORED_AS_TEXT, MissingPrompts
from rlhf_cli.data.prepare.tokenized import trains_on_ids
from rlhf_cli.data.read.image_files import ImageFiles
from rlhf_cli.data.read.json_files import LazyRow
from rlhf_cli.data.read.sources import Position, Source, SourceStats, decoded_row, read_file, read_files_lazily
from rlhf_cli.data.render.images import ImageSpans
from rlhf_cli.data.render.templates import Template, render
from rlhf_cli.data.render.tokenize import EncodedRow
from rlhf_cli.data.rows import RowColumns, RowError
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import PromptDataConfig, SourceConfig
from rlhf_cli.options.schema.data import WEIGHT, PromptSourceConfig, TokenSourceConfig


@dataclass
class Example:
    """One row on its way to tokens: a text, a prompt, or the texts that are compared with each other.

    texts: each as supervised fine-tuning reads it; ranks: of each, smaller is better; label: of a text to classify.
    line: of a comparison's row in its file.
    held_out: whether it is for evaluation. number: among the examples of all sources;
    sequences: the tokens of each text, and then what is used of them, none if the example is left out.
    weight: multiplies its loss; None unless data.columns maps one.
    spans: the images in each of the sequences, or empty for a row without images.
    encoded: what the tokenizer has made of each text; empty until then.
    """

    source: Source
    texts: tuple[rows.TrainingRow, ...]
    ranks: tuple[float, ...] = (0.0,)
    margin: float = 0.0
    label: str | None = None
    line: int = 1
    held_out: bool = False
    number: int = 0
    sequences: list[Tokens] = field(default_factory=list)
    spans: list[ImageSpans] = field(default_factory=list)
    weight: float | None = None
    encoded: list[EncodedRow | RowError] = field(default_factory=list)

    def __getstate__(self) -> dict[str, Any]:
        """A pickled example has its digests, size and outline, but whoever loads it must set its source.

        An encoded one loses its messages, which would take the main process as long to receive as the tokens.
        """
        texts = self.bare_texts
        if self.encoded:
            texts = tuple(replace(text, messages=()) if isinstance(text, rows.DialogueRow) else text for text in texts)
        summary = {"digests": self.digests, "size": self.size, "outline": self.outline}
        return vars(self) | {"source": None, "texts": texts, **summary}

    @property
    def bare_texts(self) -> tuple[rows.TrainingRow, ...]:
        """The texts without the copy of the raw row that their columns carry."""
        return tuple(replace(text, columns=dict(text.columns)) for text in self.texts)

    @property
    def images(self) -> Images:
        """Those of the row. The texts of a comparison share them."""
        text = self.texts[0]
        return rows.images_in(text.messages) if isinstance(text, rows.DialogueRow) else ()

    @cached_property
    def digests(self) -> tuple[int, ...]:
        """row_digest of each text."""
        return tuple(map(rows.row_digest, self.texts))

    @cached_property
    def outline(self) -> tuple[str, str] | None:
        """The kind of its conversation and the text of its system message, or "" without one. None for a text."""
        text = self.texts[0]
        if not (isinstance(text, rows.DialogueRow) and text.messages):
            return None
        first = text.messages[0]
        has_system = first.role in ("system", "developer") and not first.images
        return conversation_kind(text.messages), first.content if has_system else ""

    @cached_property
    def size(self) -> int:
        """Characters in all texts."""
        return sum(len(content) for text in self.texts for content in rows.contents(text))


# From a row to its example, or to the reason why it has none, in words that can be counted. It may raise RowError.
ToExample = Callable[[Source, rows.ParsedRow], Example | str]
Outcome = Example | str | RowError


class RawRow(NamedTuple):
    """An unparsed row. `format` is that of its file, and `is_first` holds up to the row that decides it."""

    source_index: int
    file_number: int
    row: LazyRow
    format: str
    is_first: bool


def parsed_rows(
    data: SourceConfig,
    sources: Sequence[Source],
    row_format: str | None = None,
    tokenizer: Any | None = None,
    is_wanted: Callable[[Position], bool] | None = None,
) -> Iterator[tuple[Source, rows.ParsedRow]]:
    """Yield the first `data.limit` rows of all sources together, parsed. The sources' statistics are reset.

    The format is detected for each file from its first row.

    Args:
        row_format: Builds a plain text from the columns (`data.row_format`).
        tokenizer: Decides between the text and the token ids of a file that has both.
        is_wanted: Selects rows by their `Source.position`. The others are not parsed.
    """
    for source in sources:
        source.stats = SourceStats()
    with closing(ImageFiles(data)) as image_files:
        parser = RowParser(data, row_format, image_files)
        for raw in raw_rows(data, sources, row_format, tokenizer):
            source = sources[raw.source_index]
            source.stats.rows += 1
            if is_wanted and not is_wanted(source.position):
                continue
            parsed = parser.parse(source, raw)
            if isinstance(parsed, RowError):
                source.bad_row(parsed, data.on_bad_row)
            else:
                yield source, parsed


def raw_rows(
    data: SourceConfig, sources: Sequence[Source], row_format: str | None, tokenizer: Any | None
) -> Iterator[RawRow]:
    """Yield the rows of `parsed_rows` before they are parsed."""
    numbered = (
        (index, file_number, row)
        for index, source in enumerate(sources)
        for file_number, file_rows in enumerate(read_files_lazily(source, data.columns))
        for row in file_rows
    )
    formats: dict[tuple[int, int, str | None], str] = {}
    for index, file_number, row in islice(numbered, data.limit):
        key = (index, file_number, row.kind if isinstance(row, rows.Row) else None)
        is_first = key not in formats
        if is_first:
            row = decoded_row(sources[index], file_number, row)
            first = row if row_format else standard_row(data, row)
            if isinstance(first, rows.Row):
                formats[key] = "text_only" if row_format else file_format(data, sources[index], first, tokenizer)
        yield RawRow(index, file_number, row, formats.get(key, ""), is_first)


class RowParser:
    """Parses the rows of one pass, and records their formats, unread columns and warnings in their sources."""

    def __init__(self, data: SourceConfig, row_format: str | None, image_files: ImageFiles):
        self._data = data
        self._row_format = row_format
        self._image_files = image_files
        self._file_images: dict[tuple[int, int], FileImages] = {}
        self._check_missing_prompt = _missing_prompt_check(data)

    def parse(self, source: Source, raw: RawRow) -> rows.ParsedRow | RowError:
        data = self._data
        row = decoded_row(source, raw.file_number, raw.row)
        if not self._row_format:
            row = standard_row(data, row, None if raw.is_first else raw.format)
        if isinstance(row, RowError):
            return row
        if raw.format not in source.stats.formats:
            source.stats.formats.append(raw.format)
        try:
            if data.strict:
                reject_unfilled_boxes(row)
            parsed, values, image_columns = _parse(source, row, raw.format, self._row_format, self._images(source, raw))
            if not source.stats.unread_image and (column := unread_image_column(parsed, self._image_files, row.folder)):
                source.stats.unread_image = f"{row.source}: the column {column!r}"
            if isinstance(parsed, rows.PairRow) and parsed.prompt is None:
                self._check_missing_prompt(source, raw.file_number, parsed)
            if not self._row_format and not source.stats.listed_columns.issuperset(parsed.columns):
                read = [cells.CELLS, *image_columns]
                _record_unread_columns(source.stats, other_columns(row, raw.format, parsed), read)
            columns = RowColumns(_as_saved(parsed.columns, row), _as_saved(values, row))
            parsed = cells.with_stored_cells(
                replace(parsed, columns=columns, line=row.line), data, source.stats.cell_types
            )
            if row.storage == "table" and not isinstance(data, TokenSourceConfig):
                parsed = _with_cell_types(source, raw.file_number, parsed)
        except RowError as error:
            return error
        return parsed

    def _images(self, source: Source, raw: RawRow) -> FileImages | None:
        key = (raw.source_index, raw.file_number)
        if self._data.images == "auto" and key not in self._file_images:
            self._file_images = {key: FileImages(self._image_files, partial(read_file, source, raw.file_number))}
        return self._file_images.get(key)


def _missing_prompt_check(data: SourceConfig) -> Callable[[Source, int, rows.PairRow], None]:
    """Return the check for a pair without a prompt. Training may reject such a pair, while scoring only warns."""
    if isinstance(data, TokenSourceConfig) and not data.allow_missing_prompt:
        return MissingPrompts(data).check
    only_scores = not isinstance(data, TokenSourceConfig | PromptSourceConfig)

    def accept(source: Source, file_number: int, pair: rows.PairRow) -> None:
        if only_scores:
            source.warn(f"{source.path}: {SCORED_AS_TEXT}")

    return accept


def _record_unread_columns(stats: SourceStats, names: list[str], read: list[str]) -> None:
    new = [name for name in names if name not in stats.listed_columns and name not in read]
    stats.other_columns += new
    stats.listed_columns.update(new)


def file_format(data: SourceConfig, source: Source, first: rows.Row, tokenizer: Any | None) -> str:
    if data.format != "auto":
        return data.format
    if trains_on_ids(source, first, tokenizer):
        return "tokenized"
    return detect_format(first, usable_formats(data))


def _as_saved(values: Mapping[str, Any], row: rows.Row) -> Mapping[str, Any]:
    """Reward functions get a column as the file has it, also where its text was read as messages."""
    return {**values, **{column: text for column, text in row.decoded if column in values}} if row.decoded else values


def _with_cell_types(source: Source, file_number: int, row: rows.ParsedRow) -> rows.ParsedRow:
    """A table's row as rewards and environments get it."""
    mode = source.data.cell_types
    for name, warning in cells.spreadsheet_errors(row):
        source.warn(warning, f"errors in {name}")
    if mode == "text" or not (row.columns or isinstance(row, rows.DialogueRow | rows.LabelledRow)):
        return row
    if file_number not in source.column_types:
        source.column_types[file_number] = cells.column_types(read_file(source, file_number), mode)
    return cells.with_types(row, source.column_types[file_number], mode, source.stats.cell_types)


def _parse(
    source: Source, row: rows.Row, format: str, row_format: str | None, file: FileImages | None
) -> tuple[rows.ParsedRow, dict[str, Any], list[str]]:
    """Return a row with its images, its raw values, and the names of its image columns. Raises RowError."""

    def parse(raw: rows.Row) -> rows.ParsedRow:
        return parse_tokenized(Fields(*raw)) if format == "tokenized" else parse_row(raw, format, row_format)

    if file is None:
        return parse(row), row.values, []
    images = RowImages(file, row)
    row = row._replace(read_image=images.of_part, note_messages=images.note_messages)
    try:
        parsed, values = images.attach(parse(row))
    except RowError as error:
        if images.has_media and source.on_media:
            source.on_media(source, (), error.reason)
        raise
    if images.has_media:
        found = tuple(images.found.values())
        source.stats.images_digest = digest_of(repr((source.stats.images_digest, found)).encode())
        if source.on_media:
            source.on_media(source, found, "")
    return parsed, values, images.read_columns


def read_examples(
    data: TokenSourceConfig | PromptDataConfig, parsed: Iterator[tuple[Source, rows.ParsedRow]], to_example: ToExample
) -> Iterator[Example]:
    return kept_examples(data, ((source, checked_example(data, to_example, source, row)) for source, row in parsed))


def checked_example(data: SourceConfig, to_example: ToExample, source: Source, row: rows.ParsedRow) -> Outcome:
    """Apply `to_example`, check that the texts can be tokenized, and add the row's weight."""
    try:
        example = to_example(source, row)
        for text in () if isinstance(example, str) else example.texts:
            rows.check_unicode(text)
        if data.has_row_weights and not isinstance(example, str):
            example.weight = _row_weight(source, row)
    except RowError as error:
        return error
    return example


def kept_examples(
    data: TokenSourceConfig | PromptDataConfig, outcomes: Iterator[tuple[Source, Outcome]]
) -> Iterator[Example]:
    """Yield the examples that are used, without repeats if data.deduplicate says so. Each dropped row is counted."""
    seen: set[int] = set()
    for source, example in outcomes:
        if isinstance(example, RowError):
            source.bad_row(example, data.on_bad_row)
            continue
        if data.deduplicate and not isinstance(example, str):
            documents = rows.template_texts(example.texts[0], [rows.DOCUMENTS])
            content = hash((example.digests, example.ranks, example.margin, example.label, *documents))
            example = "duplicate" if content in seen else example
            seen.add(content)
        if isinstance(example, str):
            source.stats.dropped[example] += 1
        else:
            yield example


def _row_weight(source: Source, row: rows.ParsedRow) -> float:
    """Raises RowError unless the row has a finite weight of at least 0."""
    if WEIGHT in source.stats.other_columns:
        source.stats.other_columns.remove(WEIGHT)
    weight = Fields(dict(row.columns), row.source).number(WEIGHT)
    if weight < 0:
        raise RowError(row.source, f"field {WEIGHT!r} is negative", f"got {weight:g}")
    return weight


def weight_column(weights: list[float | None]) -> dict[str, np.ndarray]:
    """The column of a cache entry for these `Example.weight`; none for data without weights."""
    return {} if None in weights else {WEIGHT: np.array(weights, np.float64)}


def both_sides(examples: Iterable[Example], eval_examples: Iterable[Example]) -> Generator[Example]:
    """The examples of data.path, and then those of data.eval_path, all held out."""
    yield from examples
    for example in eval_examples:
        example.held_out = True
        yield example


def eval_count(total: int, percentage: float) -> int:
    """How many rows are for evaluation: the percentage rounded up, at least one unless it is 0."""
    return math.ceil(Fraction(str(float(percentage))) * total / 100)  # exact: 0.1 has no float


def shown(examples: Iterator[Example], template: Template) -> Iterator[str]:
    """The texts of the training side as the model will see them, but for special tokens."""
    for example in examples:
        if example.images:
            raise DataError(f"{example.texts[0].source}: has images, which a new tokenizer cannot represent; {IGNORE}")
        for text in () if example.held_out else example.texts:
            yield text.text if isinstance(text, rows.TextRow) else render(template, {}, text.messages, False)
