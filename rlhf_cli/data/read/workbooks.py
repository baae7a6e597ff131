"""Read a sheet of an Excel workbook. Cells become the text that saving the sheet as CSV would give."""

from __future__ import annotations

import datetime
import re
import warnings
import zipfile
from collections.abc import Iterator
from contextlib import closing
from itertools import chain, islice
from pathlib import Path
from typing import TYPE_CHECKING, Any
from xml.etree.ElementTree import ParseError

from rlhf_cli.data.read.headers import HEADER_SEARCH_LINES, find_header, log_title
from rlhf_cli.data.read.streams import ReadOptions, Rows
from rlhf_cli.data.read.tables import Record, table_rows
from rlhf_cli.data.read.totals import rejecting_totals
from rlhf_cli.data.rows import EXCEL_CELL_CHARS, Row, RowError
from rlhf_cli.errors import DataError

if TYPE_CHECKING:
    from rlhf_cli.data.read.sheet_marks import SheetMarks

ESCAPED_CHARACTER = re.compile(r"_x(00[01][0-9A-Fa-f])_")  # how the file format stores control characters
FIXED_FORMAT = re.compile(r"(0+)(?:\.(0+))?(%?)")  # number formats such as 00000, 0.00 and 0%


def read_workbook(file: Path, options: ReadOptions) -> Rows:
    name = f"{file}:{options.sheet}" if options.sheet else str(file)
    with closing(_open(file, options)) as workbook:
        sheet = _choose_sheet(workbook, file, options)
        marks = _marks(sheet, file)
        rows = _sheet_rows(sheet, file, marks.num_columns)
        first_rows = list(islice(rows, HEADER_SEARCH_LINES))
        # The file omits empty cells at the end of a row.
        width = max([1, *map(len, first_rows)])
        first_rows = [_padded(cells, width) for cells in first_rows]
        start = find_header(first_rows, options)
        log_title(first_rows, start, name)

        def records() -> Iterator[Record | RowError]:
            for number, cells in enumerate(chain(first_rows[start:], rows), start=start + 1):
                unsaved = marks.unsaved.get(number, [])
                if sum(map(len, cells)) > options.max_row_size:
                    yield options.too_large(f"{name}:{number}")
                elif error := _unsaved_formula(unsaved, first_rows[start], f"{name}:{number}", options):
                    yield error
                else:
                    yield Record(number, _padded(cells, width))

        for row in rejecting_totals(table_rows(records(), name, options)):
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
    except (ParseError, ValueError, zipfile.BadZipFile) as error:
        raise _unreadable(file, error) from error


def _unsaved_formula(columns: list[int], header: list[str], where: str, options: ReadOptions) -> RowError | None:
    """Return an error if a formula without a saved value is in a column that is used."""
    advice = "a program wrote the file without calculating it; open it in a spreadsheet and save it again"
    for column in (header[index].strip() for index in columns if index < len(header)):
        is_read = {column.lower(), "_".join(column.lower().split())} & options.column_names
        if is_read or (column and options.uses_all_columns):
            return RowError(where, f"field {column!r} is a formula without a saved value", advice)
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
    if isinstance(value, str):
        return ESCAPED_CHARACTER.sub(lambda found: chr(int(found[1], 16)), value).replace("\r\n", "\n")
    if isinstance(value, bool):
        return str(value).upper()
    if isinstance(value, int | float):
        return _number_text(value, cell.number_format or "")
    if isinstance(value, datetime.datetime) and value.time() == datetime.time():
        return value.date().isoformat()
    return str(value)


def _number_text(value: float, number_format: str) -> str:
    """Keep the percent sign and the zeros that were typed ("50%", "007", "1.50"), but never round."""
    text = f"{value:.15g}"  # Excel's precision
    fixed = FIXED_FORMAT.fullmatch(number_format)
    if fixed is None:
        return str(value) if isinstance(value, int) else text
    whole, decimals, percent = fixed.groups("")
    exact = f"{value * 100:.15g}" if percent else text
    padded = f"{float(exact):0{len(whole)}.{len(decimals)}f}"
    return (padded if float(padded) == float(exact) else exact) + percent
