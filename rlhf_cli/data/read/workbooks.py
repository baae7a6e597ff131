"""Read a sheet of an Excel workbook. Cells become the text that saving the sheet as CSV would give."""

from __future__ import annotations

import datetime
import re
import warnings
import zipfile
from collections.abc import Iterator
from contextlib import closing, suppress
from itertools import chain, islice
from pathlib import Path
from typing import TYPE_CHECKING, Any
from xml.etree.ElementTree import ParseError

from rlhf_cli.data.read.cell_formats import shown
from rlhf_cli.data.read.headers import HEADER_SEARCH_LINES, LAYOUT_NAMES, find_header, log_title
from rlhf_cli.data.read.streams import ReadOptions, Rows
from rlhf_cli.data.read.tables import Record, table_rows
from rlhf_cli.data.rows import EXCEL_CELL_CHARS, Row, RowError
from rlhf_cli.errors import DataError

if TYPE_CHECKING:
    from rlhf_cli.data.read.sheet_marks import SheetMarks

ESCAPED_CHARACTER = re.compile(r"_x(00[01][0-9A-Fa-f])_")  # how the file format stores control characters
# The numbers of the built-in formats that follow the computer's region, such as the short date.
REGIONAL_FORMATS = {14, *range(22, 37), *range(50, 82)}
UNSAVED = "a program wrote the file without calculating it; open it in a spreadsheet and save it again"
UNSUPPORTED = "enter it as text, choose a format such as 0.00 or yyyy-mm-dd, or save the sheet as CSV"


class _Doubtful(str):
    """The plain value of a cell whose text in the sheet is unknown. `is_exact` if it will do for a reward."""

    problem = "a formula without a saved value"
    advice = UNSAVED
    is_exact = False


def read_workbook(file: Path, options: ReadOptions) -> Rows:
    name = f"{file}:{options.sheet}" if options.sheet else str(file)
    with closing(_open(file, options)) as workbook:
        sheet = _choose_sheet(workbook, file, options)
        marks = _marks(sheet, file)
        rows = _with_marks(_sheet_rows(sheet, file, marks.num_columns), marks)
        first_rows = list(islice(rows, HEADER_SEARCH_LINES))
        # The file omits empty cells at the end of a row.
        width = max([1, *map(len, first_rows)])
        first_rows = [_padded(cells, width) for cells in first_rows]
        start = find_header(first_rows, options)
        log_title(first_rows, start, name)

        def records() -> Iterator[Record | RowError]:
            for number, cells in enumerate(chain(first_rows[start:], rows), start=start + 1):
                if sum(map(len, cells)) > options.max_row_size:
                    yield options.too_large(f"{name}:{number}")
                elif error := _doubtful_cell(cells, first_rows[start], f"{name}:{number}", options):
                    yield error
                else:
                    yield Record(number, _padded(list(map(str, cells)), width))

        for row in table_rows(records(), name, options):
            if isinstance(row, Row) and row.line in marks.hidden:
                problem = "hidden and filtered rows, such as this one, are read too; delete them to skip them"
                options.warn(f"{row.source}: {problem}", f"hidden in {name}")
            yield row if isinstance(row, RowError) else _unless_cut(row)


def _unless_cut(row: Row) -> Row | RowError:
    for column, cell in row.values.items():
        if len(cell) == EXCEL_CELL_CHARS:
            problem = f"field {column!r} was cut at Excel's limit of {EXCEL_CELL_CHARS:,} characters"
            return RowError(row.source, problem, "save the data as .jsonl or .parquet from its source")
    return row


def _marks(sheet: Any, file: Path) -> SheetMarks:
    from rlhf_cli.data.read.sheet_marks import sheet_marks  # imports openpyxl

    try:
        with sheet._get_source() as xml:
            return sheet_marks(xml)
    except (ParseError, ValueError, KeyError, TypeError, zipfile.BadZipFile) as error:
        raise _unreadable(file, error) from error


def _with_marks(rows: Iterator[list[str]], marks: SheetMarks) -> Iterator[list[str]]:
    """Mark unsaved formulas, and repeat a merged cell in each of its rows that has anything else."""
    merged: dict[int, tuple[str, int]] = {}
    for number, cells in enumerate(rows, start=1):
        for column in marks.unsaved.get(number, ()):
            cells = _padded(cells, column + 1)
            cells[column] = _Doubtful()
        above = {column: text for column, (text, last) in merged.items() if last >= number}
        has_own = any(text for column, text in enumerate(cells) if column not in above)
        for column, text in above.items():
            cells = _padded(cells, column + 1)
            cells[column] = text if has_own else ""
        begun = marks.merged.get(number, {})
        merged |= {column: (cells[column], last) for column, last in begun.items() if column < len(cells)}
        yield cells


def _doubtful_cell(cells: list[str], header: list[str], where: str, options: ReadOptions) -> RowError | None:
    """Return an error for such a cell in a column that is used. Without `data.strict`, a plain value will do."""
    for cell, column in zip(cells, map(str.strip, header), strict=False):
        if isinstance(cell, _Doubtful) and (options.strict or not cell):
            is_read = {column.lower(), "_".join(column.lower().split())} & (options.column_names | LAYOUT_NAMES)
            if is_read or (column and options.uses_all_columns and not cell.is_exact):
                return RowError(where, f"field {column!r} is {cell.problem}", cell.advice)
    return None


def _padded(cells: list[str], width: int) -> list[str]:
    return cells + [""] * (width - len(cells))


def _open(file: Path, options: ReadOptions) -> Any:
    import openpyxl

    try:
        with zipfile.ZipFile(file) as archive:
            options.check_whole_file(file, max((part.file_size for part in archive.infolist()), default=0))
            if any(name.startswith("xl/media/") and not name.endswith("/") for name in archive.namelist()):
                options.warn(f"{file}: the pictures in a workbook are not read; to use them, put paths into the cells")
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # about styles and extensions that it would not save again
            return openpyxl.load_workbook(file, read_only=True, data_only=True, keep_links=False)
    except DataError:
        raise
    except Exception as error:  # a corrupt archive or corrupt XML can raise almost anything
        raise _unreadable(file, error) from error


def _unreadable(file: Path, error: Exception) -> DataError:
    return DataError(f"{file}: cannot be read as a workbook ({error}); save it as .xlsx without a password, or as CSV")


def _choose_sheet(workbook: Any, file: Path, options: ReadOptions) -> Any:
    """Return the sheet that was named, else the only one with content, else the only one with a known header."""
    wanted = options.sheet
    sheets = {sheet.title: sheet for sheet in workbook.worksheets}
    if wanted is not None:
        if wanted not in sheets:
            raise DataError(f"{file}: has no sheet {wanted!r}; its sheets are {', '.join(sheets)}")
        return sheets[wanted]
    visible = [sheet for sheet in sheets.values() if sheet.sheet_state == "visible"]
    used = [sheet for sheet in visible if any(map(any, _sheet_rows(sheet, file)))]
    if not used:
        raise DataError(f"{file}: is empty")
    if len(used) == 1:
        return used[0]
    tables = [sheet for sheet in used if _has_known_header(sheet, file, options)]
    if len(tables) != 1:
        titles = ", ".join(sheet.title for sheet in used)
        raise DataError(f"{file}: has several sheets ({titles}); name one, as in '{file}:{(tables or used)[0].title}'")
    others = ", ".join(sheet.title for sheet in used if sheet is not tables[0])
    options.warn(f"{file}: only the sheet {tables[0].title} is read, since no column names were found in {others}")
    return tables[0]


def _has_known_header(sheet: Any, file: Path, options: ReadOptions) -> bool:
    first_rows = islice(_sheet_rows(sheet, file), HEADER_SEARCH_LINES)
    return any(cell.strip().lower() in options.column_names for cells in first_rows for cell in cells)


def _sheet_rows(sheet: Any, file: Path, num_columns: int | None = None) -> Iterator[list[str]]:
    sheet.reset_dimensions()  # some writers declare a smaller range than they fill
    try:
        for cells in sheet.iter_rows():
            yield [_cell_text(cell) for cell in cells[:num_columns]]
    except Exception as error:
        raise _unreadable(file, error) from error


def _cell_text(cell: Any) -> str:
    value = cell.value
    if value is None:
        return ""
    if isinstance(value, bool):
        return str(value).upper()
    if isinstance(value, str):
        value = ESCAPED_CHARACTER.sub(lambda found: chr(int(found[1], 16)), value).replace("\r\n", "\n")
    is_regional = cell.style_array.numFmtId in REGIONAL_FORMATS
    if not is_regional and cell.number_format == "General":
        return f"{value:.15g}" if isinstance(value, float) else str(value)
    with suppress(LookupError):
        if not is_regional or isinstance(value, str):
            return shown(value, cell.number_format)
    text = _Doubtful(str(value).removesuffix(" 00:00:00"))
    text.problem = "in a format that is not supported"
    named = "a format that depends on the region" if is_regional else f"the format {cell.number_format}"
    text.advice = f"cell {cell.coordinate} has {named}; {UNSUPPORTED}"
    text.is_exact = isinstance(value, datetime.datetime | datetime.time)
    return text
