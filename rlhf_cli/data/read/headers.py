"""Find the header of a table below its titles, comments and empty rows."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple

from rlhf_cli.data.read.streams import ReadOptions

HEADER_SEARCH_LINES = 50
INVISIBLE = " \t\r\n\xa0\u200b\ufeff\x1a"
COMMENT = re.compile(r"#.|//")  # "#" alone names a column of row numbers
# The columns of layouts that have none of the standard names.
LAYOUT_NAMES = frozenset({"problem", "input_text", "output_text", "input_ids"})
WORD = re.compile(r"[^\W\d][\w.]*")
VALUE = re.compile(r"[-+]?\d[\d.,:/ -]*|.*[.?!]|.{60,}", re.DOTALL)  # a number, a date or a sentence


class Line(NamedTuple):
    """A row that is not empty: its index, its filled cells in lower case, and how many are known column names."""

    number: int
    cells: list[str]
    num_known: int

    @property
    def width(self) -> int:
        return 1 if COMMENT.match(self.cells[0]) and not self.num_known else len(self.cells)

    @property
    def has_only_names(self) -> bool:
        return not any(map(VALUE.fullmatch, self.cells))


def find_header(first_rows: Sequence[Sequence[str]], options: ReadOptions) -> int:
    """Return the index of the first row with a known column name that is not the title of a later such row."""
    lines = []
    for number, row in enumerate(first_rows):
        if cells := [text.lower() for cell in row if (text := cell.strip(INVISIBLE))]:
            is_layout = cells != ["problem"] and not LAYOUT_NAMES.isdisjoint(cells)  # alone, it may be a title
            num_known = len(options.column_names.intersection(cells)) or int(is_layout)
            lines.append(Line(number, cells, num_known))
    if not lines:
        return 0
    header = 0
    for index, line in enumerate(lines[1:], start=1):
        if line.num_known and _are_titles(lines[header:index], line, lines[index + 1 :]):
            header = index
    if lines[header].num_known:
        return lines[header].number
    # Without known names, titles are narrower than the table. An empty first cell is the header of an index.
    widest = max(lines, key=lambda line: line.width)
    first = first_rows[lines[0].number]
    is_padded = len(first) == len(first_rows[widest.number])
    is_title = is_padded if lines[0].width == 1 else widest.has_only_names
    return widest.number if is_title and first[0].strip() else lines[0].number


def _are_titles(above: Sequence[Line], line: Line, below: Sequence[Line]) -> bool:
    """Whether `line` is the header, rather than a row of data under `above[0]` that has a word such as "text"."""
    top = above[0]
    is_apart = line.number > above[-1].number + 1 and all(row.number == line.number + 1 for row in below[:1])
    is_wider = min(row.width for row in (line, *below[:1])) > max(title.width for title in above)
    if not top.num_known:
        is_certain = line.num_known > 1 or line.num_known == line.width >= top.width
        return is_certain or _is_below_captions(above, line, below, is_apart or is_wider)
    if line.num_known > top.num_known:  # the row directly above may group the columns
        return len(above) == 1 or top.width == 1 or (line.has_only_names and (is_apart or is_wider))
    is_caption = not top.has_only_names or (is_apart and top.width > 1)
    return line.num_known == top.num_known and line.has_only_names and is_wider and is_caption


def _is_below_captions(above: Sequence[Line], line: Line, below: Sequence[Line], stands_out: bool) -> bool:
    """Judge a row with one known name, which could be a value in a table whose own column names are all unknown."""
    if max(title.width for title in above) == 1 < line.width:
        return True
    if stands_out:
        return line.has_only_names
    has_header_above = above[0].width == line.width and all(map(WORD.fullmatch, above[0].cells))
    has_table_above = len(above) > 1 and above[0].has_only_names and above[0].width == line.width
    is_category = any(row.num_known for row in (*above, *below))
    return line.has_only_names and not (has_header_above or has_table_above or is_category)


def warn_of_title(first_rows: Sequence[Sequence[str]], header: int, name: str, options: ReadOptions) -> None:
    title = next((cell.strip() for cells in first_rows[:header] for cell in cells if cell.strip(INVISIBLE)), None)
    if title is not None:
        options.warn(f"{name}: the header is on line {header + 1}; the title above it is skipped ({title[:40]!r})")
