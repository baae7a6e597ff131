"""Draw names and values in a box. A path or command that is too wide runs past the border, so it can be copied."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import zip_longest

from rich.box import SQUARE
from rich.cells import cell_len
from rich.console import Console
from rich.text import Text

from rlhf_cli.common.wrapping import wrap

FRAME_WIDTH = len("│  │  │")


def boxed(rows: Sequence[tuple[str, str]], console: Console, breaks_words: bool) -> list[str]:
    """Return the lines of a two-column table for this console; see `Display.table`."""

    def lines_of(cell: str, width: int) -> list[str]:
        if breaks_words:
            return [line.plain for line in Text(cell).wrap(console, width, overflow="fold")]
        return wrap(cell.expandtabs(), width).split("\n")

    name_width, value_width = _column_widths(rows, max(2, console.width - FRAME_WIDTH))
    box = SQUARE.substitute(console.options)  # ASCII, if the encoding lacks the lines
    bar = box.mid_vertical
    spans = [name_width + 2, value_width + 2]
    top = box.get_top(spans)
    lines = [top]
    for name, value in rows:
        for left, right in zip_longest(lines_of(name, name_width), lines_of(value, value_width), fillvalue=""):
            line = f"{bar} {_padded(left, name_width)} {bar} {right}"
            closed = f"{_padded(line, len(top) - 2)} {bar}"
            lines.append(closed if cell_len(closed) == len(top) else line)
    return [*lines, box.get_bottom(spans)]


def _column_widths(rows: Sequence[tuple[str, str]], available: int) -> tuple[int, int]:
    """Give each column the width of its text. If they do not fit, the wider one shrinks first."""
    names = _widest([name for name, _ in rows])
    values = _widest([value for _, value in rows])
    name_width = min(names, max(available // 2, available - values))
    return name_width, min(values, available - name_width)


def _widest(cells: Sequence[str]) -> int:
    return max(1, *(cell_len(line) for line in "\n".join(cells).expandtabs().split("\n")))


def _padded(text: str, width: int) -> str:
    return text + " " * (width - cell_len(text))
