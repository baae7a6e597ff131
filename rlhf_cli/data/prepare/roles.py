"""Find out whether data is given as messages with roles, before a chat template is chosen for it."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from itertools import islice

from rlhf_cli.data.parse.fields import MESSAGE_FIELDS, Fields
from rlhf_cli.data.parse.formats import SHAPES
from rlhf_cli.data.parse.layouts import standard_row
from rlhf_cli.data.prepare.examples import file_format
from rlhf_cli.data.read.sources import Source, open_sources, read_files
from rlhf_cli.data.rows import TRANSCRIPT, Row, RowError
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import SourceConfig

ROWS_PER_FILE = 100


def has_roles(data: SourceConfig) -> bool:
    """Whether any training file has messages in its first rows. A trial with `data.limit` gets the same answer."""
    if getattr(data, "row_format", None):
        return False
    try:
        sources = open_sources(data, data.path)
        return any(
            _file_has_roles(data, source, rows) for source in sources for rows in read_files(source, data.columns)
        )
    except DataError:  # it is reported when the data is prepared
        return False


def _file_has_roles(data: SourceConfig, source: Source, rows: Iterable[Row | RowError]) -> bool:
    format = None
    for raw in islice(rows, ROWS_PER_FILE):
        row = standard_row(data, raw, format)
        if isinstance(row, RowError):
            continue
        format = format or file_format(data, source, row, None)
        if format not in ("conversation", "text2text", "paired", "ranked"):
            return False
        with suppress(RowError):
            if _row_has_roles(Fields(*row), format):
                return True
    return False


def _row_has_roles(fields: Fields, format: str) -> bool:
    if TRANSCRIPT in fields:  # an output file repeats a transcript as messages
        return False
    required, _ = SHAPES[format]
    names = required.intersection(MESSAGE_FIELDS) | {"prompt" if "prompt" in fields else "messages"}
    return any(isinstance(fields.value(name), list | dict) for name in sorted(names) if name in fields)
