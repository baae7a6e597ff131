"""Open data files as text, and read them within the row size limit."""

from __future__ import annotations

import gzip
import io
import json
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, TextIO

from rlhf_cli.data.rows import DOCUMENT, Row, RowError
from rlhf_cli.errors import DataError

MEGABYTE = 1 << 20
DOCUMENT_ROWS = 32  # a file that is held in memory whole may be as large as this many rows of the maximum size

Rows = Iterator[Row | RowError]


@dataclass(frozen=True)
class ReadOptions:
    """What a reader needs to know besides the file.

    Attributes:
        max_row_size: Characters in one row (`data.max_row_mb`).
        column_names: Lowercase names that a header is likely to have.
        mapped_names: Those of them that `data.columns` names.
        tool_names: Lowercase names of the columns and fields that hold tools.
        sheet: The sheet of a workbook, or None for its only one.
        warn: Receives remarks about the file that the user should see; see `Source.warn`.
        detects_format: `data.format` is auto.
        uses_all_columns: Columns that no format reads go to rewards or into results.
        strict: `data.strict`.
    """

    max_row_size: int
    column_names: frozenset[str]
    mapped_names: frozenset[str]
    tool_names: frozenset[str]
    sheet: str | None
    warn: Callable[..., None]
    detects_format: bool
    uses_all_columns: bool
    strict: bool

    def too_large(self, where: str) -> RowError:
        limit = f"data.max_row_mb={self.max_row_size / MEGABYTE:g}"
        return RowError(where, "row too large", f"it exceeds {limit} (raise the limit if the row is intended)")

    def check_whole_file(self, file: Path, size: int) -> None:
        """Raise DataError if a file that cannot be streamed has too many characters."""
        limit = DOCUMENT_ROWS * self.max_row_size
        if size > limit:
            raise DataError(
                f"{file}: holds more than {limit / MEGABYTE:g} MB of text ({DOCUMENT_ROWS} x data.max_row_mb) and would"
                " have to be read at once; split it into several files, or raise data.max_row_mb"
            )


def file_type(file: Path) -> str:
    """Return the lowercase extension, ignoring a final `.gz`."""
    return Path(file.name.lower().removesuffix(".gz")).suffix


def open_text(file: Path, newline: str | None = None) -> TextIO:
    """Open a file, gzipped or not, as UTF-8 or in the encoding that its byte order mark names."""
    opener: Callable[..., Any] = gzip.open if file.name.lower().endswith(".gz") else open
    handle = opener(file, "rb")
    return io.TextIOWrapper(handle, json.detect_encoding(handle.peek(4)), newline=newline)


def bounded_lines(handle: TextIO, limit: int) -> Iterator[str | None]:
    """Yield each line, and None in place of one that is longer than `limit`, which is never held in memory whole."""
    while line := handle.readline(limit + 1):
        if len(line) <= limit:
            yield line
            continue
        yield None
        while line and not line.endswith(("\n", "\r")):
            line = handle.readline(MEGABYTE)


def count_lines(file: Path) -> int:
    with file.open("rb") as handle:
        return sum(block.count(b"\n") for block in iter(partial(handle.read, MEGABYTE), b""))


def read_document(file: Path, options: ReadOptions) -> Rows:
    """Read a `.txt` file as one row. The row size limit applies to each of its lines."""
    text = io.StringIO()
    with open_text(file, newline="") as handle:
        for number, line in enumerate(bounded_lines(handle, options.max_row_size), start=1):
            if line is None:
                yield options.too_large(f"{file}:{number}")
                return
            text.write(line)
            options.check_whole_file(file, text.tell())
    content = text.getvalue()
    if not content.strip():
        raise DataError(f"{file}: is empty")
    if options.detects_format and (
        extension := _disguised_type(content[: options.max_row_size].splitlines()[:5], options)
    ):
        advice = f"rename it to {extension}, or read it as one plain text with data.format=text_only"
        raise DataError(f"{file} looks like {extension} data; {advice}")
    line_end = "\r\n" if "\n" in content else "\r"
    yield Row({"text": content.replace(line_end, "\n")}, str(file), DOCUMENT)


def _disguised_type(lines: list[str], options: ReadOptions) -> str | None:
    """Return the extension that a `.txt` file with these first lines probably should have."""
    if all(re.fullmatch(r'\{\s*".*\}', line.strip()) for line in lines):
        return ".jsonl"
    for delimiter, extension in (("\t", ".tsv"), (",", ".csv"), (";", ".csv")):
        names = [name.strip(' "\r\n').lower() for name in lines[0].split(delimiter)]
        if len(options.column_names.intersection(names)) > 1:
            return extension
    tabs = {line.strip().count("\t") for line in lines}
    return ".tsv" if len(lines) > 1 and len(tabs) == 1 and tabs != {0} else None
