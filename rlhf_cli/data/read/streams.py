"""Open data files as text, and read them within the row size limit."""

from __future__ import annotations

import codecs
import gzip
import io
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
# UTF-32 comes first: its little-endian mark begins with that of UTF-16.
BYTE_ORDER_MARKS = {
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
INVALID_BYTE = re.compile("[\udc80-\udcff]")  # what errors="surrogateescape" makes of a byte that is not UTF-8
TOO_LARGE = "row too large"
NOT_UTF8 = "not UTF-8"
FENCE = re.compile(r"```\w*")
FENCE_ADVICE = "this line is a Markdown code fence; remove the ``` lines around the data"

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
    """

    max_row_size: int
    column_names: frozenset[str]
    mapped_names: frozenset[str]
    tool_names: frozenset[str]
    sheet: str | None
    warn: Callable[..., None]
    detects_format: bool
    uses_all_columns: bool

    def too_large(self, where: str) -> RowError:
        limit = f"data.max_row_mb={self.max_row_size / MEGABYTE:g}"
        return RowError(where, TOO_LARGE, f"it exceeds {limit} (raise the limit if the row is intended)")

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
    """Open a file, gzipped or not, as UTF-8 or in the encoding that its byte order mark names.

    Invalid bytes do not raise, so that the reader can name their line: see `encoding_problem`.
    """
    opener: Callable[..., Any] = gzip.open if file.name.lower().endswith(".gz") else open
    handle = opener(file, "rb")
    start = handle.read(4)
    handle.seek(0)
    encoding = next((name for mark, name in BYTE_ORDER_MARKS.items() if start.startswith(mark)), "utf-8-sig")
    return io.TextIOWrapper(handle, encoding, errors="surrogateescape", newline=newline)


def encoding_problem(text: str) -> tuple[int, str] | None:
    """Return the position of the first byte that was not UTF-8 and advice about it, or None if there is none."""
    found = None if text.isascii() else INVALID_BYTE.search(text)
    if found is None:
        return None
    advice = "save the file as UTF-8 (Excel: CSV UTF-8), or convert it: iconv -f ITS_ENCODING -t UTF-8"
    return found.start(), f"byte 0x{ord(found[0]) & 0xFF:02x}; {advice}"


def check_encoding(text: str, file: Path, first_line: int) -> None:
    """Raise DataError, with the line, if a part of a file was not UTF-8."""
    if problem := encoding_problem(text):
        position, advice = problem
        line = first_line + text.count("\n", 0, position)
        raise DataError(f"{file}:{line}: {NOT_UTF8}: {advice}")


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
    blocks = []
    size = 0
    number = 1
    with open_text(file, newline="") as handle:
        while block := handle.read(min(MEGABYTE, options.max_row_size)):
            check_encoding(block, file, number)
            number += block.count("\n")
            begun = len(block) - 1 - max(block.rfind("\n"), block.rfind("\r"))
            rest = handle.readline(options.max_row_size + 1 - begun)
            if begun + len(rest) > options.max_row_size:
                yield options.too_large(f"{file}:{number}")
                return
            check_encoding(rest, file, number)
            number += rest.count("\n")
            blocks.append(block + rest)
            size += len(blocks[-1])
            options.check_whole_file(file, size)
    content = "".join(blocks)
    if not content.strip():
        raise DataError(f"{file}: is empty")
    if options.detects_format and (extension := _disguised_type(blocks[0].splitlines()[:5], options)):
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
