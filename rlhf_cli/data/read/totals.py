"""Find the totals row of a table by its form, in any language.

It is a last row whose only text is a label of one or two words, and that does not continue some column: it has a gap
in a full column, a number among texts, or the sum of the numbers above.
"""

from __future__ import annotations

import math
import re
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass

from rlhf_cli.data.read.streams import Rows
from rlhf_cli.data.rows import Row, RowError

LABEL = re.compile(r"[^\s\d.?!。？！]{1,15}(\s[^\s\d.?!。？！]{1,15})?")
NUMBER = re.compile(r"\W{0,3}\d[\d.,'\s]{0,30}\W{0,2}")  # with any sign, separators and currency
FEWEST_ROWS = 2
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

    def is_broken_by(self, cell: str, num_rows: int) -> bool:
        if not cell:
            return self.num_texts + self.num_numbers == num_rows
        is_sum = self.num_addends >= FEWEST_ADDENDS and math.isclose(_value(cell), self.total)
        return bool(NUMBER.fullmatch(cell)) and (is_sum or self.num_texts > self.num_numbers)


def rejecting_totals(rows: Rows) -> Rows:
    """Yield the rows of a table, with a RowError in place of its totals row."""
    columns: defaultdict[str, _Column] = defaultdict(_Column)
    num_rows = 0
    suspect: Row | None = None
    for row in rows:
        if suspect is not None:
            yield suspect
            suspect = None
        if isinstance(row, RowError):
            yield row
            continue
        cells = {name: cell.strip() for name, cell in row.values.items()}
        is_labelled = num_rows >= FEWEST_ROWS and _has_only_a_label([*row.unnamed, *cells.values()])
        if is_labelled and any(columns[name].is_broken_by(cell, num_rows) for name, cell in cells.items()):
            suspect = row
        else:
            yield row
        num_rows += 1
        for name, cell in cells.items():
            columns[name].add(cell)
    if suspect is not None:
        cells_shown = ", ".join([*suspect.unnamed, *suspect.values.values()])
        yield RowError(
            suspect.source, "a totals row", f"got {cells_shown!r:.60}; delete it, or move it up if it is data"
        )


def _has_only_a_label(cells: list[str]) -> bool:
    texts = [cell for cell in cells if cell and not NUMBER.fullmatch(cell)]
    return len(texts) == 1 and bool(LABEL.fullmatch(texts[0]))


def _value(cell: str) -> float:
    """NaN for a notation that Python does not read, so that its column has no sum."""
    with suppress(ValueError):
        return float(cell.replace(",", "."))
    return math.nan
