"""Find the totals rows of a table by their form, in any language.

Such a row ends the table, its only text is a label of up to three words, and it has the sum of three or more cells,
gaps in two full columns, or after the label a number in a column of texts. Two more rows with only a label, such as an
average, may follow it.
"""

from __future__ import annotations

import math
import re
from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass

from rlhf_cli.data.read.streams import Rows
from rlhf_cli.data.rows import Row, RowError

LABEL = re.compile(r"[^\s\d.?!。？！]{1,15}(\s[^\s\d.?!。？！]{1,15}){0,2}")
NUMBER = re.compile(r"\W{0,3}\d[\d.,'\s]{0,30}\W{0,2}")  # with any sign, separators and currency
DECORATION = re.compile(r"[^\d.,-]|(?<!\b0),(?=\d{3}\b)")  # of a number: currencies, and separators of thousands
FEWEST_ROWS = 2
MOST_TOTALS = 3
FEWEST_ADDENDS = 3  # row numbers start with 1 + 2 = 3


@dataclass
class _Column:
    num_texts: int = 0
    num_numbers: int = 0
    num_addends: int = 0
    total: float = 0.0

    def add(self, cell: str) -> None:
        if not NUMBER.fullmatch(cell):
            self.num_texts += bool(cell)
            return
        value = _value(cell)
        self.num_numbers += 1
        self.num_addends += value != 0
        self.total += value

    def is_summed_by(self, cell: str, follows_label: bool) -> bool:
        """Whether a cell has the sum of a column of numbers, or any number, such as a count, for a column of texts."""
        if not NUMBER.fullmatch(cell):
            return False
        if self.num_texts > self.num_numbers:
            return follows_label
        return self.num_addends >= FEWEST_ADDENDS and self.total != 0 and math.isclose(_value(cell), self.total)

    def is_full(self, num_rows: int) -> bool:
        return self.num_texts + self.num_numbers == num_rows


def rejecting_totals(rows: Rows) -> Rows:
    """Yield the rows of a table, with a RowError in place of each totals row."""
    columns: defaultdict[str, _Column] = defaultdict(_Column)
    num_rows = 0
    suspects: list[Row] = []
    for row in rows:
        fits = num_rows >= FEWEST_ROWS and len(suspects) < MOST_TOTALS
        if fits and isinstance(row, Row) and _has_only_a_label(row) and (suspects or _sums_up(row, columns, num_rows)):
            suspects.append(row)
            continue
        for held in (*suspects, row):
            yield held
            if isinstance(held, Row):
                num_rows += 1
                for name, cell in held.values.items():
                    columns[name].add(cell.strip())
        suspects.clear()
    for row in suspects:
        cells = ", ".join([*row.unnamed, *row.values.values()])
        yield RowError(row.source, "a totals row", f"got {cells!r:.60} (if it is data, move it up)")


def _has_only_a_label(row: Row) -> bool:
    filled = filter(None, map(str.strip, [*row.unnamed, *row.values.values()]))
    texts = [cell for cell in filled if not NUMBER.fullmatch(cell)]
    return len(texts) == 1 and bool(LABEL.fullmatch(texts[0]))


def _sums_up(row: Row, columns: Mapping[str, _Column], num_rows: int) -> bool:
    cells = [(columns[name], cell.strip()) for name, cell in row.values.items()]
    num_gaps = sum(column.is_full(num_rows) for column, cell in cells if not cell)
    label = next((index for index, (_, cell) in enumerate(cells) if LABEL.fullmatch(cell)), -1)
    return num_gaps >= 2 or any(column.is_summed_by(cell, index > label) for index, (column, cell) in enumerate(cells))


def _value(cell: str) -> float:
    """NaN for a notation that Python does not read, so that its column has no sum."""
    with suppress(ValueError):
        return float(DECORATION.sub("", cell).replace(",", "."))
    return math.nan
