"""Find out how data spells the turns of its conversations, before a chat template is chosen for it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice
from typing import Literal

from rlhf_cli.data.parse.fields import MESSAGE_FIELDS, Fields, is_hh
from rlhf_cli.data.parse.formats import SHAPES
from rlhf_cli.data.parse.layouts import standard_row
from rlhf_cli.data.parse.transcripts import has_lmflow_marks
from rlhf_cli.data.prepare.conversations import conversation_kind
from rlhf_cli.data.prepare.examples import file_format
from rlhf_cli.data.read.sources import Source, open_sources, read_files
from rlhf_cli.data.render.builtin_templates import TURNS
from rlhf_cli.data.render.templates import TEXT_FORMATS
from rlhf_cli.data.rows import TRANSCRIPT, Row, RowError
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import SourceConfig
from rlhf_cli.options.schema.data import PromptSourceConfig

ROWS_PER_FILE = 100
# "columns" are strings with a system message or a history. "transcript" and "hh" name the template with their marks.
Spelling = Literal["messages", "columns", "transcript", "hh", "strings"]


def spellings(data: SourceConfig) -> set[Spelling]:
    """Return those in the first rows of the training files. A trial with `data.limit` gets the same answer."""
    found: set[Spelling] = set()
    if getattr(data, "row_format", None):
        return found
    with suppress(DataError):  # it is reported when the data is prepared
        for source in open_sources(data, data.path):
            for rows in read_files(source, data.columns):
                found.update(_file_spellings(data, source, rows))
                if "messages" in found:  # no other can change the choice
                    return found
    return found


def _file_spellings(data: SourceConfig, source: Source, rows: Iterable[Row | RowError]) -> Iterator[Spelling]:
    format = None
    for raw in islice(rows, ROWS_PER_FILE):
        row = standard_row(data, raw, format)
        if isinstance(row, RowError):
            continue
        format = format or file_format(data, source, row, None)
        if format in TEXT_FORMATS:
            return
        with suppress(RowError):
            yield from _row_spelling(Fields(*row), format, isinstance(data, PromptSourceConfig))


def _row_spelling(fields: Fields, format: str, is_prompt: bool) -> Iterator[Spelling]:
    """Yield nothing for a pair of plain texts. A prompt of one message has no turns, so it counts as a string."""
    names = [TRANSCRIPT] if TRANSCRIPT in fields else []  # an output file repeats a transcript as messages
    names += ["prompt"] if fields.has_hh_prompt else []
    names += [name for name in ("chosen", "text") if format == "hh" and name in fields and is_hh(fields.value(name))]
    if names:
        yield "hh" if has_lmflow_marks(fields.text(names[0])) else "transcript"
        return
    required = SHAPES[format][0] if format in SHAPES else set()
    columns = required.intersection(MESSAGE_FIELDS) | {"prompt" if "prompt" in fields else "messages"}
    lists = [name for name in sorted(columns) if name in fields and isinstance(fields.value(name), list | dict)]
    if lists and (not is_prompt or any(conversation_kind(fields.messages(name)) == TURNS for name in lists)):
        yield "messages"
    elif lists or "prompt" in fields:
        yield "columns" if "system" in fields or fields.history() else "strings"
