"""Tell pairs that never had a prompt from pairs that lost it, which must not be trained as plain text."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from functools import cached_property
from itertools import islice
from os.path import commonprefix

from rlhf_cli.data.parse.fields import find_column, is_hh
from rlhf_cli.data.parse.layouts import standard_row
from rlhf_cli.data.parse.unused_columns import may_hold_prompt, name_kind
from rlhf_cli.data.read.sources import Source, open_eval_sources, open_sources, read_file, read_files
from rlhf_cli.data.read.streams import Rows
from rlhf_cli.data.rows import PairRow, Row, RowError
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema.data import LearningSourceConfig, TokenSourceConfig

ALLOW = "data.allow_missing_prompt=true"
PLAIN = "as plain text, without the chat template"
SCORED_AS_TEXT = f"pairs without a prompt are scored {PLAIN}. If a column holds it, set data.columns.prompt"
# If this fraction of a file's pairs start alike, their start is taken for an implicit prompt, as in TRL.
IMPLICIT_FRACTION = 0.9
COMMON_START = 4  # characters


class MissingPrompts:
    """Checks the pairs without a prompt in one pass over the data.

    The first such pair of a file has the whole file read, so the verdict depends on neither the order of the rows nor
    `data.limit`. Files whose pairs all have a prompt cost nothing.
    """

    def __init__(self, data: TokenSourceConfig):
        self._data = data
        self._prompted_rows: dict[tuple[int, int], str | None] = {}

    def check(self, source: Source, file_number: int, pair: PairRow) -> None:
        """Accept a pair without a prompt, with a warning, or reject it.

        Raises:
            RowError: Other rows of the file have a prompt.
            DataError: The whole file seems to have lost its prompts, which skipping rows would only hide.
        """
        key = (source.number, file_number)
        if key not in self._prompted_rows:
            self._prompted_rows[key] = self._survey(source, file_number, pair)
        if prompted := self._prompted_rows[key]:
            detail = f"{prompted} has one ({ALLOW} trains such pairs {PLAIN})"
            raise RowError(pair.source, "a pair without a prompt", detail)

    def _survey(self, source: Source, file_number: int, first: PairRow) -> str | None:
        """Return the place of a row with a prompt in this file. If there is none, check the file as a whole."""
        unread = None
        starts = _SharedStarts()
        for row in self._standard(read_file(source, file_number)):
            if self._has_prompt(row):
                return row.source
            if sides := _text_sides(row):
                unread = unread or _unread_prompt(row, sides)
                if "positive" not in row.values:  # LMFlow's `positive` and `negative` are plain texts by definition
                    starts.add(sides)
        if unread:
            raise DataError(f"{unread}, or set {ALLOW} to train on the two sides {PLAIN}")
        self._compare_with_other_files(source, first, starts.are_prompts())
        source.warn(
            f"{source.path}: pairs without a prompt are trained {PLAIN}. Add a column `prompt` if they are responses;"
            f" if plain text is intended, {ALLOW} silences this warning"
        )
        return None

    def _compare_with_other_files(self, source: Source, first: PairRow, looks_intended: bool) -> None:
        prompted, is_training_prompted = self._prompts_of_files
        if source.key != "data.path" and is_training_prompted:
            looks_intended = False
        if prompted is not None and not looks_intended:
            raise DataError(
                f"{first.source}: the pairs of this file have no prompt, but {prompted.source} has one. Add the"
                f" prompts, or set {ALLOW} to use these pairs {PLAIN}"
            )

    @cached_property
    def _prompts_of_files(self) -> tuple[Row | None, bool]:
        """Of the first rows of all files of comparisons: one with a prompt, and whether all for training have one."""
        data = self._data

        def first_rows(sources: Sequence[Source]) -> list[Row]:
            files = (rows for source in sources for rows in read_files(source, data.columns))
            firsts = (row for rows in files for row in islice(self._standard(rows), 1))
            return [row for row in firsts if find_column(row.values, "chosen") or find_column(row.values, "responses")]

        evaluation = open_eval_sources(data) if isinstance(data, LearningSourceConfig) else []
        training = first_rows(open_sources(data, data.path))
        prompted = next(filter(self._has_prompt, training + first_rows(evaluation)), None)
        return prompted, all(map(self._has_prompt, training))

    def _standard(self, rows: Rows) -> Iterator[Row]:
        return (row for raw in rows if isinstance(row := standard_row(self._data, raw), Row))

    def _has_prompt(self, row: Row) -> bool:
        if find_column(row.values, "prompt") or find_column(row.values, "messages"):
            return True
        chosen = row.values.get(find_column(row.values, "chosen") or "")
        return isinstance(chosen, list | dict) or (self._data.format == "auto" and is_hh(chosen))


class _SharedStarts:
    """The starts that the sides of each pair share. What all pairs share, such as `<think>`, is not a prompt."""

    def __init__(self) -> None:
        self._lengths: Counter[int] = Counter()
        self._of_all: str | None = None

    def add(self, sides: tuple[str, ...]) -> None:
        start = commonprefix(sides)  # noqa: RUF071 (texts, not paths)
        self._lengths[len(start)] += 1
        self._of_all = start if self._of_all is None else commonprefix([self._of_all, start])  # noqa: RUF071

    def are_prompts(self) -> bool:
        num_pairs = self._lengths.total()
        least = COMMON_START + (len(self._of_all or "") if num_pairs > 1 else 0)
        return sum(count for length, count in self._lengths.items() if length >= least) >= IMPLICIT_FRACTION * num_pairs


def _text_sides(row: Row) -> tuple[str, ...]:
    """Return the chosen and the rejected text, or nothing if the row is not such a pair."""
    sides = [row.values.get(find_column(row.values, name) or "") for name in ("chosen", "rejected")]
    texts = tuple(side for side in sides if isinstance(side, str))
    return texts if len(texts) == len(sides) else ()


def _unread_prompt(row: Row, sides: tuple[str, ...]) -> str | None:
    """Describe the column that most likely holds the row's prompt, with advice."""
    start = f"{row.source}: the pair has no prompt, but"
    read = {find_column(row.values, name) for name in ("chosen", "rejected", "margin")}
    columns = [name for name, value in row.values.items() if name not in read and may_hold_prompt(name, value, sides)]
    if columns:
        column = next((column for column in columns if name_kind(column) == "prompt"), columns[0])
        advice = f"If it is the prompt, set data.columns.prompt={column}"
        return f"{start} the unused column {column!r} has text ({row.values[column]!r:.60}). {advice}"
    if cell := next((cell for cell in row.unnamed if may_hold_prompt("", cell, sides)), None):
        return f"{start} a column without a name has text ({cell!r:.60}). If it is the prompt, name it `prompt`"
    return None
