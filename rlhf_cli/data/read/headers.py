"""Find the header of a table below its titles, comments and empty rows.

The first rule that applies decides:
1. The first row with all names of `data.columns`, unless it is a narrower title above them, or lies below an equally
   wide header with a known name.
2. A top row of several cells with a known name, or the next row if it has more known names.
3. A row with two known names, or with nothing but a known name below a one-cell title.
4. A row with one known name, if the rows above it fill fewer cells, or an empty row sets them apart. Below several rows
   that are as wide, that name must be `prompt` or `problem`. Comments may precede a header of several cells.
5. The top row, or the row below one-cell titles that are padded to the table's width.

An earlier row with `prompt` or `problem` is never skipped if it is as wide.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Sequence

from rlhf_cli.data.read.streams import ReadOptions

HEADER_SEARCH_LINES = 50
INVISIBLE = " \t\r\n\xa0\u200b\ufeff\x1a"
# The columns of layouts that have none of the standard names.
LAYOUT_NAMES = frozenset({"problem", "input_text", "output_text", "input_ids"})
PROMPT_NAMES = frozenset({"prompt", "problem"})
COMMENT = re.compile(r"#.|//")  # "#" alone names a column of row numbers

log = logging.getLogger(__name__)


def find_header(first_rows: Sequence[Sequence[str]], options: ReadOptions) -> int:
    """Return the index of the header, by the rules at the top of this file."""
    filled = list(map(_filled_cells, first_rows))
    if not any(filled):
        return 0
    widths = list(map(_width, first_rows))
    names = options.column_names | LAYOUT_NAMES
    named = [index for index, cells in enumerate(filled) if names.intersection(cells)]
    header = _likely_header(first_rows, filled, options)
    if header not in named:
        header = next((index for index in named if index > header and _is_below_titles(index, filled, widths)), header)

    mapped = [index for index in named if options.mapped_names and options.mapped_names.issubset(filled[index])]
    if mapped:
        earliest = mapped[0]
        is_title = header in mapped and widths[earliest] < widths[header]
        # The mapping may be meant for another file.
        is_data = header in named and header < earliest and widths[header] >= widths[earliest]
        if not is_title and not is_data:
            header = earliest
    return _prompt_row_above(header, filled, widths)


def _likely_header(first_rows: Sequence[Sequence[str]], filled: list[list[str]], options: ReadOptions) -> int:
    used = [index for index, cells in enumerate(filled) if cells]
    top = used[0]
    known = [len(options.column_names.intersection(cells)) for cells in filled]
    wide = [index for index in used if len(filled[index]) > 1]
    if known[top] and top in wide:  # unless it groups the columns of the next row
        return max(used[:2], key=known.__getitem__)
    # A data row may contain a word such as "text", so a later row must have several known names or nothing else.
    for index in used[1:]:
        if known[index] > 1 or (not known[top] and known[index] == len(filled[index]) >= len(filled[top])):
            return index
    below = next((index for index in wide if not COMMENT.match(filled[index][0])), top)
    if known[below] and not any(known[:below]):
        return below
    return top if known[top] else _unknown_header(first_rows, top, min(wide, default=top))


def _unknown_header(first_rows: Sequence[Sequence[str]], top: int, first_wide: int) -> int:
    """Without known names, a title is a lone first cell that is padded to the table's width."""
    is_title = first_rows[top][0].strip() and len(first_rows[top]) == len(first_rows[first_wide])
    return first_wide if is_title else top


def _is_below_titles(index: int, filled: list[list[str]], widths: list[int]) -> bool:
    num_as_wide = sum(width >= widths[index] for width in widths[:index])
    if filled[index - 1]:
        return num_as_wide == 0
    # Several full rows above an empty row may be the start of the table.
    return num_as_wide <= 1 or not PROMPT_NAMES.isdisjoint(filled[index])


def _prompt_row_above(header: int, filled: list[list[str]], widths: list[int]) -> int:
    """Return the first row that names a prompt and is as wide as the header, or else the header."""
    as_wide = (index for index in range(header) if widths[index] >= widths[header])
    return next((index for index in as_wide if PROMPT_NAMES.intersection(filled[index])), header)


def _width(row: Sequence[str]) -> int:
    """Count the filled cells. The first always counts, since pandas leaves its index column unnamed."""
    return 1 + len(_filled_cells(row[1:])) if _filled_cells(row) else 0


def _filled_cells(row: Sequence[str]) -> list[str]:
    return [text.lower() for cell in row if (text := cell.strip(INVISIBLE))]


def log_title(first_rows: Sequence[Sequence[str]], header: int, name: str) -> None:
    title = next((cell.strip() for cells in first_rows[:header] for cell in cells if cell.strip(INVISIBLE)), None)
    if title is not None:
        log.info("%s: the header is on line %d; the title above it is skipped (%r)", name, header + 1, title[:40])
