"""Read a JSON Lines file one line at a time: from its start, from its end, or at an offset.

A last line without its end is still being written, or was cut off by a kill, and is never read.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

BLOCK_BYTES = 1 << 16

Row = dict[str, Any]


class Line(NamedTuple):
    """`number` counts from 1, `offset` is in bytes, and `row` is None unless the line is a JSON object."""

    number: int
    offset: int
    row: Row | None


def scan_lines(path: Path) -> Iterator[Line]:
    offset = 0
    with path.open("rb") as file:
        for number, text in enumerate(file, start=1):
            if text.endswith(b"\n"):
                yield Line(number, offset, _row(text))
            offset += len(text)


def row_at(file: BinaryIO, offset: int) -> Row:
    """Read a row that `scan_lines` has found."""
    file.seek(offset)
    row: Row = json.loads(file.readline())
    return row


def rows_from_end(path: Path) -> Iterator[Row]:
    """Yield the JSON objects, the last one first."""
    with path.open("rb") as file:
        end = _line_start(file, file.seek(0, os.SEEK_END))
        while end:
            start = _line_start(file, max(0, end - BLOCK_BYTES))
            file.seek(start)
            texts = file.read(end - start).split(b"\n")[:-1]
            yield from (row for row in map(_row, reversed(texts)) if row is not None)
            end = start


def drop_cut_line(path: Path) -> None:
    """Truncate a file after its last complete line."""
    with path.open("r+b") as file:
        file.truncate(_line_start(file, file.seek(0, os.SEEK_END)))


def _line_start(file: BinaryIO, position: int) -> int:
    """The offset after the last line break that precedes a position; 0 without one."""
    while position:
        start = file.seek(max(0, position - BLOCK_BYTES))
        if (found := file.read(position - start).rfind(b"\n")) >= 0:
            return start + found + 1
        position = start
    return 0


def _row(text: bytes) -> Row | None:
    try:
        row = json.loads(text)
    except ValueError, RecursionError:
        return None
    return row if isinstance(row, dict) else None
