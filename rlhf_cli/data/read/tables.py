"""Read tables as programs and spreadsheets save them: CSV, TSV and Parquet, and the layout shared with workbooks."""

from __future__ import annotations

import csv
import json
import re
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

from rlhf_cli.data.read.headers import HEADER_SEARCH_LINES, INVISIBLE, find_header, log_title
from rlhf_cli.data.read.padding import padding_remover
from rlhf_cli.data.read.streams import MEGABYTE, ReadOptions, Rows, bounded_lines, file_type, open_text
from rlhf_cli.data.rows import DOCUMENTS, TOOLS, Row, RowError
from rlhf_cli.errors import DataError

ONE_COLUMN = "\x1f"  # the delimiter of a table with one column, whose cells may contain commas
MISPLACED_QUOTE = "misplaced quote"
ARROW_JSON = "extension<arrow.json>"
# Besides the standard names.
JSON_COLUMNS = {TOOLS, DOCUMENTS, "contents", "toolconfig", "preferred_output", "non_preferred_output"}
ARROW_BATCH_ROWS = 256
ARROW_BATCH_BYTES = 1 << 24  # rows with images come in smaller batches


class Record(NamedTuple):
    """The cells of one table row, and the number of the line on which it begins."""

    line: int
    cells: list[str]


# --- the layout of a table


class _Header:
    """The columns of a table.

    Attributes:
        columns: The name at each position, or "" for an unnamed column.
        names: The names of the named columns.
        width: The number of cells up to and including the last named column.
    """

    def __init__(self, cells: Iterable[str]):
        self.columns = [cell.strip(INVISIBLE) for cell in cells]
        self.names = [column for column in self.columns if column]
        self.width = max((index + 1 for index, column in enumerate(self.columns) if column), default=0)
        self._by_lowercase = {name.lower(): name for name in self.names}

    def is_repeated_by(self, filled: list[str]) -> bool:
        """Tell whether the non-empty cells of a record are the column names, in any order and case."""
        if len(filled) != len(self.names) or filled[0].lower() not in self._by_lowercase:
            return False
        return {cell.lower() for cell in filled} == self._by_lowercase.keys()

    def reordered(self, cells: list[str]) -> _Header:
        """Return the header that a repetition starts. The names keep their first spelling."""
        return _Header(self._by_lowercase.get(cell.strip(INVISIBLE).lower(), "") for cell in cells)

    def row(self, record: Record, where: str) -> Row:
        values = {column: cell for column, cell in zip(self.columns, record.cells, strict=False) if column}
        unnamed = tuple(cell for column, cell in zip(self.columns, record.cells, strict=False) if cell and not column)
        return Row(values, where, line=record.line, storage="table", unnamed=unnamed)


def table_rows(records: Iterator[Record | RowError], name: str, options: ReadOptions) -> Rows:
    """Turn the records from the header on into rows.

    Empty rows, repetitions of the header and columns without a name (such as pandas' index) are skipped.
    """
    header = _read_header(records, name)
    for record in records:
        if isinstance(record, RowError):
            yield record
            continue
        where = f"{name}:{record.line}"
        cells = record.cells
        filled = [text for cell in cells if (text := cell.strip(INVISIBLE))]
        if not filled:
            continue
        if header.is_repeated_by(filled):  # tables pasted one below the other
            previous_names = header.names
            header = header.reordered(cells)
            if header.names != previous_names:
                options.warn(
                    f"{where}: repeats the column names in another order, so the rows below it are read as"
                    f" {', '.join(header.names)}. If it is a row of data, remove it"
                )
            continue
        columns = header.columns
        if len(cells) < header.width or _has_content(cells[len(columns) :]):
            detail = f"got {len(cells)} ({cells!r:.60}), but the header names {len(columns)} ({', '.join(columns):.80})"
            yield RowError(where, "wrong number of fields", detail)
            continue
        if _has_content(cells[header.width :]):
            options.warn(f"{where}: a column without a name has content, which is ignored", f"unnamed in {name}")
        yield header.row(record, where)


def _read_header(records: Iterator[Record | RowError], name: str) -> _Header:
    """Consume the first record. Raises DataError unless it has distinct column names."""
    first = next(records, None)
    if isinstance(first, RowError):
        raise DataError(str(first))
    if first is None or not _has_content(first.cells):
        raise DataError(f"{name}: is empty; the first line must name the columns")
    header = _Header(first.cells)
    if len(set(header.names)) < len(header.names):
        raise DataError(f"{name}:{first.line}: column names must differ, got {', '.join(header.columns)}")
    return header


def _has_content(cells: list[str]) -> bool:
    return any(cell.strip(INVISIBLE) for cell in cells)


# --- CSV and TSV


class Dialect(NamedTuple):
    """How a delimited file is written. `start` is the number of lines before the header."""

    start: int
    delimiter: str
    skip_spaces: bool
    line_end: str
    quoted: bool = True


def read_delimited(file: Path, options: ReadOptions) -> Rows:
    csv.field_size_limit(sys.maxsize)  # the default of 128 KiB is shorter than many documents
    dialect = _detect_dialect(file, options)
    if dialect.delimiter == "\t" and _quotes_are_text(file, dialect, options):
        dialect = dialect._replace(quoted=False)
    elif dialect.delimiter == ONE_COLUMN and file_type(file) == ".tsv":
        dialect = dialect._replace(quoted=_has_valid_quoting(file, options))
    yield from table_rows(_records(file, dialect, options), str(file), options)


def _detect_dialect(file: Path, options: ReadOptions) -> Dialect:
    lines: list[str] = []
    with open_text(file, newline="") as handle:
        for line in islice(bounded_lines(handle, options.max_row_size), HEADER_SEARCH_LINES):
            if line is None and not lines:
                raise DataError(str(options.too_large(f"{file}:1")))
            if line is None or sum(map(len, lines)) > options.max_row_size:
                break
            lines.append(line)
    if not lines:
        raise DataError(f"{file}: is empty; the first line must name the columns")
    declared = re.fullmatch(r'"?sep=(.)"?\s*', lines[0])  # Excel's way to name the delimiter
    if declared:
        lines[0] = "\n"
    candidates = "\t" if file_type(file) == ".tsv" else ",;\t"
    delimiters = [declared[1] if declared else _delimiter(line, candidates, options) for line in lines]
    first_rows = [_split(line, delimiter) for line, delimiter in zip(lines, delimiters, strict=True)]
    for index in _lines_inside_cells(lines, set(delimiters)):
        first_rows[index] = ["..."]  # neither empty nor a header
    start = find_header(first_rows, options)
    log_title(first_rows, start, str(file))
    later_names = [name for name in first_rows[start][1:] if name.strip()]
    skip_spaces = bool(later_names) and all(name.startswith(" ") for name in later_names)
    line_end = lines[start][len(lines[start].rstrip("\r\n")) :]
    return Dialect(start, delimiters[start], skip_spaces, line_end or "\n")


def _lines_inside_cells(lines: list[str], delimiters: set[str]) -> Iterator[int]:
    """Yield the indices of the lines that continue a quoted cell."""
    closed = [*lines, '"'] if len(lines) == HEADER_SEARCH_LINES else lines  # the cell may end below these lines
    start = 0
    while start < len(lines):
        end = start + max(_num_record_lines(closed[start:], delimiter) for delimiter in delimiters)
        yield from range(start + 1, min(end, len(lines)))
        start = end


def _num_record_lines(lines: list[str], delimiter: str) -> int:
    reader = csv.reader(lines, delimiter=delimiter, strict=True)
    try:
        next(reader)
    except csv.Error:
        return 1
    return reader.line_num


def _delimiter(header: str, candidates: str, options: ReadOptions) -> str:
    """Return the delimiter that yields the most known column names, else the most frequent of the `candidates`."""

    def evidence(delimiter: str) -> tuple[int, int]:
        names = {name.strip(INVISIBLE + '"').lower() for name in header.split(delimiter)}
        return len(names & options.column_names), header.count(delimiter) if delimiter in candidates else 0

    best = max((mark for mark in ",;\t|" if mark in header), key=evidence, default=ONE_COLUMN)
    return best if best in candidates or evidence(best)[0] > 1 else ONE_COLUMN


def _split(line: str, delimiter: str) -> list[str]:
    return next(csv.reader([line], delimiter=delimiter), [])


def _quotes_are_text(file: Path, dialect: Dialect, options: ReadOptions) -> bool:
    """Tell the two kinds of TSV apart: spreadsheets quote cells as in CSV, other tools never do.

    Quotes are text if every line is a complete row by itself, and reading them as quoting would fail or join lines.
    """
    with open_text(file, newline="") as handle:
        lines = islice(bounded_lines(handle, options.max_row_size), dialect.start, None)
        num_tabs = (next(lines) or "").count("\t")
        is_unquotable = False
        for line in lines:
            if line is None:
                break
            if line.strip(INVISIBLE) and line.count("\t") != num_tabs:
                return False
            if '"' in line and not is_unquotable:
                try:
                    is_unquotable = len(next(csv.reader([line], delimiter="\t", strict=True))) != num_tabs + 1
                except csv.Error:
                    is_unquotable = True
    return is_unquotable


def _has_valid_quoting(file: Path, options: ReadOptions) -> bool:
    """With one column every line is a complete row, so only broken quoting shows that quotes are text."""
    dialect = Dialect(start=0, delimiter=ONE_COLUMN, skip_spaces=False, line_end="\n")
    try:
        errors = (found for found in _records(file, dialect, options) if isinstance(found, RowError))
        return not any(error.reason == MISPLACED_QUOTE for error in errors)
    except DataError:
        return False


class _RowTooLarge(Exception):
    pass


def _records(file: Path, dialect: Dialect, options: ReadOptions) -> Iterator[Record | RowError]:
    """Yield the header and all records after it."""
    pending: list[str] = []  # the lines of the record that is being read
    size = 0

    def recorded(lines: Iterable[str | None]) -> Iterator[str]:
        nonlocal size
        for line in lines:
            size += options.max_row_size + 1 if line is None else len(line)
            if line is None or size > options.max_row_size:
                raise _RowTooLarge
            pending.append(line)
            yield line

    with open_text(file, newline="") as handle:
        lines = islice(bounded_lines(handle, options.max_row_size), dialect.start, None)
        settings: dict[str, Any] = {"delimiter": dialect.delimiter, "skipinitialspace": dialect.skip_spaces}
        settings["quoting"] = csv.QUOTE_MINIMAL if dialect.quoted else csv.QUOTE_NONE
        reader = csv.reader(recorded(lines), strict=True, **settings)
        number = dialect.start + 1
        while True:
            where = f"{file}:{number}"
            try:
                cells = next(reader)
            except StopIteration:
                return
            except _RowTooLarge:  # where the next record begins is unknown, so the row cannot be skipped
                raise DataError(str(options.too_large(where))) from None
            except csv.Error as error:
                advice = 'quote a cell that contains quotes, and double the inner ones: """Hi"" there"'
                if len(pending) > 1 or "end of data" in str(error):
                    raise DataError(f"{where}: a quote opens here and is not closed properly; {advice}") from error
                yield RowError(where, MISPLACED_QUOTE, advice)
            else:
                if len(pending) > 1:  # a file converted to other line ends has them inside its cells too
                    cells = [cell.replace(dialect.line_end, "\n") for cell in cells]
                yield Record(number, cells)
                if _swallows_rows(pending, len(cells), dialect):
                    last = number + len(pending) - 1
                    options.warn(f"{where}: a quote joins lines {number} to {last} into one row; is that intended?")
            number += len(pending)
            pending.clear()
            size = 0


def _swallows_rows(lines: list[str], num_cells: int, dialect: Dialect) -> bool:
    """Whether each line of a multi-line record would be a complete row, as after a quote that was left open."""
    return num_cells > 1 and len(lines) > 2 and all(line.count(dialect.delimiter) == num_cells - 1 for line in lines)


# --- Parquet and Arrow


def read_parquet(file: Path, options: ReadOptions) -> Rows:
    import pyarrow
    import pyarrow.parquet

    try:
        with pyarrow.parquet.ParquetFile(file, buffer_size=MEGABYTE, pre_buffer=False) as table:
            number = 0
            read = options.column_names | JSON_COLUMNS
            with_json = [c for c in table.schema_arrow if ARROW_JSON in str(c.type) and c.name.lower() in read]
            unpadded = padding_remover(table.schema_arrow, options.tool_names)
            for batch in _batches(file, table):
                verdicts = rows_that_fit(batch, options)
                stored = map(unpadded, (batch if all(verdicts) else batch.filter(verdicts)).to_pylist())
                values = (row | {c.name: _from_json(row[c.name], c.type) for c in with_json} for row in stored)
                for fits in verdicts:
                    number += 1
                    where = f"{file} row {number}"
                    yield Row(next(values), where, line=number, storage="arrow") if fits else options.too_large(where)
    except pyarrow.ArrowException as error:
        raise OSError(error) from error


def _from_json(value: Any, kind: Any) -> Any:
    """Decode the parts of a value that have Arrow's type JSON, which `datasets` uses where types or keys vary."""
    if isinstance(value, dict):
        return {key: _from_json(item, kind.field(key).type) for key, item in value.items()}
    if isinstance(value, list) and hasattr(kind, "value_type"):
        return [_from_json(item, kind.value_type) for item in value]
    if isinstance(value, str) and str(kind) == ARROW_JSON:
        with suppress(ValueError, RecursionError):
            return json.loads(value)
    return value


def _batches(file: Path, table: Any) -> Iterator[Any]:
    from rlhf_cli.data.read.parquet_sizes import rows_within  # imports pyarrow

    for group in range(table.num_row_groups):
        size = min(ARROW_BATCH_ROWS, rows_within(ARROW_BATCH_BYTES, file, table.metadata, group))
        yield from table.iter_batches(size, [group], use_threads=False)


def count_parquet_rows(file: Path) -> int:
    import pyarrow.parquet

    try:
        return int(pyarrow.parquet.read_metadata(file).num_rows)
    except pyarrow.ArrowException:
        return 0  # reading it reports the error


def rows_that_fit(batch: Any, options: ReadOptions) -> list[bool]:
    """Return for each row of an Arrow table or record batch whether it is within the size limit."""
    if batch.nbytes <= options.max_row_size:
        return [True] * int(batch.num_rows)
    return [batch.slice(index, 1).nbytes <= options.max_row_size for index in range(batch.num_rows)]
