"""Find the header of a table below its titles, comments and empty rows."""

from __future__ import annotations

from collections.abc import Sequence

from rlhf_cli.data.read.streams import ReadOptions

HEADER_SEARCH_LINES = 50
INVISIBLE = " \t\r\n\xa0\u200b\ufeff\x1a"
# The columns of layouts that have none of the standard names.
LAYOUT_NAMES = frozenset({"problem", "input_text", "output_text", "input_ids"})


def find_header(first_rows: Sequence[Sequence[str]], options: ReadOptions) -> int:
    """Return the index of the header, by the rule in docs/reference/data.md."""
    filled = list(map(_filled_cells, first_rows))
    used = [index for index, cells in enumerate(filled) if cells]
    if not used:
        return 0
    top = used[0]
    known = [len(options.column_names.intersection(cells)) for cells in filled]
    wide = [index for index in used if len(filled[index]) > 1]
    if known[top] and top in wide:
        return max(used[:2], key=known.__getitem__)
    has_lone_title = not known[top] and top not in wide
    for index in used:
        if known[index] > 1 or (has_lone_title and known[index] == len(filled[index])):
            return index
    for index in used:
        if known[index] or (index in wide and LAYOUT_NAMES.intersection(filled[index])):
            return index
    return _unknown_header(first_rows, top, min(wide, default=top))


def _unknown_header(first_rows: Sequence[Sequence[str]], top: int, first_wide: int) -> int:
    """Without known names, a title is a lone first cell that is padded to the table's width."""
    is_title = first_rows[top][0].strip() and len(first_rows[top]) == len(first_rows[first_wide])
    return first_wide if is_title else top


def _filled_cells(row: Sequence[str]) -> list[str]:
    return [text.lower() for cell in row if (text := cell.strip(INVISIBLE))]


def warn_of_title(first_rows: Sequence[Sequence[str]], header: int, name: str, options: ReadOptions) -> None:
    title = next((cell.strip() for cells in first_rows[:header] for cell in cells if cell.strip(INVISIBLE)), None)
    if title is not None:
        options.warn(
            f"{name}: the header is on line {header + 1}; the title above it is skipped ({title[:40]!r}). If that is"
            " the header, name its columns in data.columns"
        )
