"""Give the extra columns of a CSV file or a workbook the types that they would have in JSON (`data.cell_types`).

A column has one type, which all its cells decide together. Under `auto`, a row also keeps the text of its
converted cells in CELLS, since a source may name any column as its reference.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

from rlhf_cli.common.notices import notify
from rlhf_cli.data import rows
from rlhf_cli.data.parse.fields import ALIASES, SPREADSHEET_ERRORS, find_column
from rlhf_cli.data.parse.literals import parse_literal
from rlhf_cli.options.schema import SourceConfig

CELLS = "rlhf_cell_text"
NUMBER = re.compile(r"-?(0|[1-9][0-9]{0,17})(\.[0-9]+)?([eE][+-]?[0-9]{1,2})?")
REFERENCES = {"reference", "ground_truth", "reward_model.ground_truth", "solution", *ALIASES["response"]}
RESEMBLES_VALUE = re.compile(r"[-+\u2212(]?[0-9.,\s]*[0-9][-%)]?|nan?|n/a|null|none", re.IGNORECASE)
BOOLEANS = "booleans"
NUMBERS = "numbers"
DECIMALS = "text, since a number such as 1.10 would be printed differently"
JSON = "lists or objects"
OTHER = "other"  # neither words nor a value: 007, 1,5 and NA
TEXT = "text"
TEXT_BOOLEANS = "text, in which 'False' is truthy"
DOUBTFUL = "text, not as numbers or lists"
MIXED = "types that differ between its files"


def read_cell(cell: str, parses_lists: bool = True) -> tuple[str | None, Any]:
    """Return the kind and the value of a cell; None for both if it is empty or an error."""
    text = cell.strip()
    if not text or text in SPREADSHEET_ERRORS:
        return None, None
    if len(text) <= len("false") and text.lower() in ("true", "false"):
        return BOOLEANS, text.lower() == "true"
    if found := NUMBER.fullmatch(text):
        number = float(text) if found[2] or found[3] else int(text)
        return (NUMBERS if repr(number) == text else DECIMALS), number
    if text.startswith(("[", "{")) and text.endswith(("]", "}")):
        if not parses_lists:
            return JSON, cell
        with suppress(ValueError):
            return JSON, parse_literal(text)
    return (OTHER if RESEMBLES_VALUE.fullmatch(text) else TEXT), cell


def column_types(table: Iterable[rows.Row | rows.RowError], mode: str) -> dict[str, str]:
    """Return how each column of a file is passed on, by its `_key`, unless it is plain text."""
    kinds: defaultdict[str, set[str | None]] = defaultdict(set)
    for row in table:
        for name, cell in row.values.items() if isinstance(row, rows.Row) else ():
            found = kinds[_key(name)]
            found.add(read_cell(str(cell), parses_lists=mode == "typed" and found <= {JSON, None})[0])
    return {name: kind for name, found in kinds.items() if (kind := _column_type(name, found, mode))}


def _column_type(name: str, found: set[str | None], mode: str) -> str | None:
    found.discard(None)
    is_automatic = mode == "auto" and name not in REFERENCES
    kinds = {NUMBERS if kind == DECIMALS else kind for kind in found}
    if mode == "typed" and kinds in ({BOOLEANS}, {NUMBERS}, {JSON}):
        return kinds.pop()
    if is_automatic and kinds in ({BOOLEANS}, {NUMBERS}):
        return DECIMALS if DECIMALS in found else kinds.pop()
    if BOOLEANS in kinds:
        return TEXT_BOOLEANS
    lacks_words = bool(kinds) and TEXT not in kinds
    return DOUBTFUL if lacks_words or (is_automatic and NUMBERS in kinds) else None


def with_types(row: rows.ParsedRow, types: Mapping[str, str], mode: str, seen: dict[str, str]) -> rows.ParsedRow:
    """Convert the cells that user code gets as columns, and add those that need a warning to `seen`."""
    original = dict(rows.original_row(row.columns))
    columns = dict(row.columns)
    is_labelled = isinstance(row, rows.LabelledRow)
    label_or_answer = find_column(original, "label" if is_labelled else "response") or ""
    texts = {}
    for name in dict.fromkeys((*columns, label_or_answer)):
        cell = columns.get(name, original.get(name))  # the parser has already read some, such as `tools`
        if not (isinstance(cell, str) and type(original.get(name)) is str):
            continue
        kind = types.get(_key(name), "")
        is_converted = kind in (BOOLEANS, NUMBERS, JSON)
        passed_as = "label" if is_labelled and name == label_or_answer else name
        if kind and not (is_converted and mode == "typed"):
            seen[passed_as] = kind if seen.get(passed_as, kind) == kind else MIXED
        if is_converted and mode == "auto":
            texts[passed_as] = cell
        if is_converted:
            original[name] = read_cell(original[name])[1]
            if name in columns:
                columns[name] = original[name]
    if isinstance(row, rows.LabelledRow) and original[label_or_answer] is not None:
        row = replace(row, label=original[label_or_answer])
    return replace(row, columns=rows.RowColumns(columns, original | ({CELLS: texts} if texts else {})))


def with_stored_cells(row: rows.ParsedRow, data: SourceConfig, seen: dict[str, str]) -> rows.ParsedRow:
    """Restore the cells of a row that `rlhf generate` or `score` took from a table, except those edited since."""
    stored = row.columns.get(CELLS)
    if CELLS not in row.columns:
        return row
    if not isinstance(stored, dict):  # the file was saved as a table again
        others = {name: value for name, value in rows.original_row(row.columns).items() if name != CELLS}
        return replace(row, columns=rows.RowColumns(row.columns, others))
    columns = {name: value for name, value in row.columns.items() if name != CELLS}
    original = {name: value for name, value in rows.original_row(row.columns).items() if name != CELLS}
    texts = {}
    for name, value in columns.items():
        text = stored.get(data.columns.get(name, name))
        if isinstance(text, str) and not isinstance(value, str) and value == read_cell(text, parses_lists=False)[1]:
            texts[name] = text
    if data.cell_types == "auto":
        original[CELLS] = texts
        seen |= {name: kind for name, text in texts.items() if (kind := read_cell(text)[0])}
    elif data.cell_types == "text":
        columns |= texts
        original |= texts
    return replace(row, columns=rows.RowColumns(columns, original))


def as_written(columns: Mapping[str, Any], name: str, value: Any) -> Any:
    """Return the text of a cell that `auto` has converted, and any other value unchanged."""
    return rows.original_row(columns).get(CELLS, {}).get(name, value)


def with_label(row: rows.LabelledRow) -> rows.RowColumns:
    """Return the columns that rewards get for a labelled text."""
    texts = rows.original_row(row.columns).get(CELLS)
    return rows.RowColumns({**row.columns, "label": row.label}, {CELLS: texts} if texts else None)


def spreadsheet_errors(row: rows.ParsedRow) -> Iterator[tuple[str, str]]:
    """Yield each extra column that holds an error value, with a warning. Raises RowError for a reference answer."""
    for name, cell in row.columns.items():
        if isinstance(cell, str) and cell.strip() in SPREADSHEET_ERRORS:
            error = rows.RowError(row.source, f"field {name!r} is a spreadsheet error", f"got {cell!r}")
            if _key(name) in REFERENCES:
                raise error
            yield name, f"{error}. If a reward reads this column, correct or remove such rows"


def report_types(infos: Iterable[Mapping[str, Any]], who: str, takes: Callable[[str], bool] = bool) -> None:
    """Warn of the columns that user code `takes` from tables, since the types that it expects cannot be known."""
    for info in infos:
        if kinds := {name: kind for name, kind in info.get("cell_types", {}).items() if takes(name)}:
            columns = [f"{name!r} as {kind}" for name, kind in kinds.items()]
            notify(
                "suspect_data" if set(kinds.values()) <= {DOUBTFUL, DECIMALS} else "cell_types",
                f"{info['path']}: a table's cells have no types, and {who} gets {'; '.join(columns)}. If the code"
                " expects typed values, set data.cell_types=typed, and give each column one kind of value. For plain"
                " strings, which the code converts itself, add this to the command: data.cell_types=text",
            )


def _key(name: str) -> str:
    """Column names may be respelled after they are read."""
    return "_".join(name.lower().split())
