"""Read JSON and JSON Lines files one row at a time. The content decides the layout, not the extension."""

from __future__ import annotations

import json
import re
import reprlib
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple, TextIO

from rlhf_cli.data.parse.messages import is_conversation
from rlhf_cli.data.read.json_shapes import (
    is_message_of_one_conversation,
    other_content,
    row_lists,
    table_layout,
    table_values,
)
from rlhf_cli.data.read.streams import MEGABYTE, ReadOptions, Rows, bounded_lines, file_type, open_text
from rlhf_cli.data.rows import Row, RowError
from rlhf_cli.errors import DataError

INVALID_JSON = (ValueError, RecursionError)  # the latter when it is nested too deeply
NOT_SPACE = re.compile(r"[^ \t\r\n]")
LONGEST_TOKEN = 16  # more characters than any literal or escape sequence of JSON has
PADDING = " \t\r\n\ufeff\x1a"  # byte order marks of concatenated files, and DOS's end-of-file mark
BLOCK_SIZE = MEGABYTE


def _unique_keys(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Build an object. By default the last of two values would win, which hides a missing `}, {` between messages."""
    values = dict(pairs)
    if len(values) < len(pairs):
        for key, value in pairs:
            if value is not values[key] and value != values[key]:
                raise ValueError(f"the key {key!r} appears twice in one object")
    return values


DECODER = json.JSONDecoder(object_pairs_hook=_unique_keys)


class JsonLine(NamedTuple):
    """A row of a JSON Lines file, which another process can decode. `source` and `line` are as in `Row`."""

    text: str
    source: str
    line: int

    def decode(self) -> Row | RowError:
        try:
            return _as_row(DECODER.decode(self.text), self.source, self.line)
        except INVALID_JSON as error:
            return RowError(
                self.source, "not valid JSON", f"{error}; each line must hold one row, got {self.text!r:.40}"
            )


LazyRow = Row | RowError | JsonLine


def read_json(file: Path, options: ReadOptions) -> Iterator[LazyRow]:
    """Read one row per line, a list of rows, an object that holds the rows, or a single row.

    A row is an object or a list of messages.
    """
    if _has_one_row_per_line(file, options):
        yield from _read_lines(file, options)
        return
    with open_text(file) as handle:
        scanner = Scanner(handle, file, options)
        if scanner.peek() == "[" and not _is_one_conversation(file, options):
            yield from _read_instances(scanner, None)
        elif (outline := _outline(file, options)) is not None:
            yield from _read_object(scanner, outline, options)
        else:
            yield from _read_objects(scanner)
        if scanner.peek():
            raise scanner.invalid("extra data after the end")


def _has_one_row_per_line(file: Path, options: ReadOptions) -> bool:
    with open_text(file) as handle:
        lines = (line for line in bounded_lines(handle, options.max_row_size) if line is None or line.strip(PADDING))
        first = next(lines, "")
        named_so = file_type(file) != ".json"
        if first is None:  # a list or an envelope may be written on one line of any length
            handle.seek(0)
            return named_so and not handle.read(BLOCK_SIZE).lstrip().startswith("[")
        following = next(lines, "")
    has_more = following != ""
    second = (following or "").strip(PADDING)
    first = first.strip(PADDING)
    try:
        value = json.loads(first)
    except INVALID_JSON:
        # A JSON list may also have a row on each line, but its first line does not close it.
        opens_list = first.startswith("[") and not (first.endswith("]") and second.startswith("["))
        return named_so and first != "{" and not opens_list
    holds_rows = isinstance(value, dict) and (row_lists(value, options) or table_layout(value, options))
    return has_more or (named_so and not isinstance(value, list) and not holds_rows)


def _read_lines(file: Path, options: ReadOptions) -> Iterator[LazyRow]:
    with open_text(file) as handle:
        for number, line in enumerate(bounded_lines(handle, options.max_row_size), start=1):
            where = f"{file}:{number}"
            if line is None:
                yield options.too_large(where)
            elif text := line.strip(PADDING):
                yield JsonLine(text, where, number)


def _as_row(value: Any, where: str, line: int, kind: str | None = None) -> Row | RowError:
    if isinstance(value, dict):
        return Row(value, where, kind, line)
    if is_conversation(value):
        return Row({"messages": value}, where, kind, line)
    expected = '{"column": value, ...} or a list of messages'
    return RowError(where, "not an object", f"expected {expected}, got {reprlib.repr(value)}")


def _read_instances(scanner: Scanner, kind: str | None) -> Rows:
    for number, value in enumerate(scanner.items(), start=1):
        yield _as_row(value, f"{scanner.file} instance {number}", number, kind)


def _read_objects(scanner: Scanner) -> Rows:
    """Read rows that follow each other and span several lines each, as `jq .` prints them."""
    while scanner.peek():
        line = scanner.line
        yield _as_row(scanner.value(), f"{scanner.file}:{line}", line)


def _is_one_conversation(file: Path, options: ReadOptions) -> bool:
    """Whether the list at the start of the file holds the messages of one conversation, rather than rows."""
    count = 0
    with open_text(file) as handle:
        for count, item in enumerate(Scanner(handle, file, options).items(), start=1):
            if not is_message_of_one_conversation(item, count == 1, options):
                return False
    return count > 0


def _outline(file: Path, options: ReadOptions) -> dict[str, Any] | None:
    """Return the object that the file consists of, with each list cut to its first item. None for any other file."""
    outline: dict[str, Any] = {}
    with open_text(file) as handle:
        scanner = Scanner(handle, file, options)
        if scanner.peek() != "{":
            return None
        for key in scanner.members():
            if scanner.peek() != "[":
                outline[key] = scanner.value()
                continue
            items = scanner.items()
            outline[key] = list(islice(items, 1))
            if key == "instances" and "type" in outline:  # nothing more is needed, which saves a pass over the rows
                return outline
            for _ in items:
                pass
        return None if scanner.peek() and not isinstance(outline.get("instances"), list) else outline


def _read_object(scanner: Scanner, outline: dict[str, Any], options: ReadOptions) -> Rows:
    """Read a file that is one object: a wrapper around a list of rows, a table, or a single row."""
    file = scanner.file
    if layout := table_layout(outline, options):
        for number, values in enumerate(table_values(scanner.value(), layout, file), start=1):
            yield _as_row(values, f"{file} row {number}", number)
        return
    keys = row_lists(outline, options)
    if not keys:
        yield from _read_objects(scanner)
        return
    if len(keys) > 1:
        advice = f"save each in a file of its own, as with: jq '.[{json.dumps(keys[0])}]' {file}"
        raise DataError(f"{file}: has several lists of rows ({', '.join(keys)}); {advice}")
    kind = outline.get("type") if keys == ["instances"] else None
    if not isinstance(kind, str | None):
        raise DataError(f'{file}: "type" is {kind!r}; expected a name such as "text_only"')
    for key in () if keys == ["instances"] else other_content(outline, keys):
        options.warn(f"{file}: only the rows in {keys[0]!r} are read, and {key!r} is ignored")
    for key in scanner.members():
        if key in keys:
            yield from _read_instances(scanner, kind)
        else:
            scanner.value()


class Scanner:
    """Steps through the outer lists and objects of a JSON document, holding only one inner value in memory."""

    def __init__(self, handle: TextIO, file: Path, options: ReadOptions):
        self.file = file
        self.line = 1
        self._handle = handle
        self._options = options
        self._buffer = ""
        self._position = 0

    def peek(self) -> str:
        """Skip whitespace and return the next character, or "" at the end of the file."""
        while not (found := NOT_SPACE.search(self._buffer, self._position)):
            self._advance(len(self._buffer))
            if not self._read_more():
                return ""
        self._advance(found.start())
        return found[0]

    def value(self) -> Any:
        """Decode the next value. Raises DataError if it is invalid or exceeds the row size limit."""
        self.peek()
        while True:
            try:
                value, end = DECODER.raw_decode(self._buffer, self._position)
            except json.JSONDecodeError as error:
                is_cut = error.msg.startswith("Unterminated") or error.pos > len(self._buffer) - LONGEST_TOKEN
                if is_cut:
                    self._check_size(len(self._buffer))
                if is_cut and self._read_more():
                    continue
                self._advance(error.pos)
                raise self.invalid(error.msg) from error
            except INVALID_JSON as error:
                raise self.invalid(str(error)) from error
            self._check_size(end)
            if end > len(self._buffer) - LONGEST_TOKEN and self._read_more():  # a number may continue
                continue
            self._advance(end)
            return value

    def items(self) -> Iterator[Any]:
        """Yield the values of the list that begins here."""
        for _ in self._entries("[", "]"):
            yield self.value()

    def members(self) -> Iterator[str]:
        """Yield the keys of the object that begins here. The caller consumes the value after each."""
        for _ in self._entries("{", "}"):
            if self.peek() != '"':
                raise self.invalid("expected a name in double quotes")
            key = self.value()
            self._expect(":")
            yield key

    def invalid(self, reason: str) -> DataError:
        found = self._buffer[self._position : self._position + 20]
        return DataError(f"{self.file}:{self.line}: not valid JSON: {reason} (at {found!r})")

    def _entries(self, opening: str, closing: str) -> Iterator[None]:
        self._expect(opening)
        while self.peek() != closing:
            yield
            if self.peek() != closing:
                self._expect(",")
        self._expect(closing)

    def _expect(self, mark: str) -> None:
        if self.peek() != mark:
            raise self.invalid(f"expected {mark!r}" if self.peek() else "its end is missing")
        self._position += 1

    def _check_size(self, end: int) -> None:
        if end - self._position > self._options.max_row_size:
            raise DataError(str(self._options.too_large(f"{self.file}:{self.line}")))

    def _advance(self, position: int) -> None:
        self.line += self._buffer.count("\n", self._position, position)
        self._position = position

    def _read_more(self) -> bool:
        """Extend the buffer, at least doubling what is pending so that a long value is decoded in linear time."""
        pending = self._buffer[self._position :]
        block = self._handle.read(max(BLOCK_SIZE, len(pending)))
        if block:
            self._buffer = pending + block
            self._position = 0
        return bool(block)
