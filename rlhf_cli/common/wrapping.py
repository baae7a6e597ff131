"""Wrap text between words for a terminal. A pipe or a file gets it unwrapped. Standard library only.

Paths, commands and overrides never get a line break, even if they are wider than the terminal, so they can be copied.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import TextIO
from unicodedata import east_asian_width

from rlhf_cli.errors import masked, visible

DEFAULT_WIDTH = 80

QUOTED = r"""(?:'[^']*'|"[^"]*")"""
WORD = rf"(?:`[^`]*`|={QUOTED}|=\[[^\]]*\]|=\{{[^}}]*\}}|[^ ])+"  # blanks in code and in values are part of it
OVERRIDE = rf"""(?=\(?['"]?[+~]*[\w.]+=)(?:\(?{QUOTED}[^ ]*|{WORD})"""
ARGUMENT = rf"(?:{QUOTED}[^ ]*|(?=-|[A-Z]{{2}}|[^ \[(]*[=/]){WORD})"
SAME_CLAUSE = r"(?<![,;:.)]) "
UNBREAKABLE = (
    rf"\(?rlhf [a-z-]+(?:{SAME_CLAUSE}{ARGUMENT})+",
    rf"\(?(?:pip install|ssh -L|eval(?= \"))(?:{SAME_CLAUSE}(?:{QUOTED}[^ ]*|[^ ]+))+",
    rf"{OVERRIDE}(?:{SAME_CLAUSE}{OVERRIDE})*",
    rf"""(?=['"][^ ]*/){QUOTED}[^ ]*""",  # a quoted path
    rf"[\w.~-]*/[^ ]*(?:{SAME_CLAUSE}[\w.-]+/[^ ]*)+",  # a path with blanks: /data/my runs/sft
    WORD,
)
UNIT = re.compile(rf"( *)({'|'.join(UNBREAKABLE)})")
COMMAND_LINE = re.compile(rf"next: |details: |\$ | +(?:[A-Z_]+={QUOTED} |echo .*\| )?rlhf ")
TRACEBACK_LINE = re.compile(r'  File "| {4}[^ ]')
LABEL = re.compile(r" +- | +[^ ]+(?: [^ ]+)? {2,}| +\w+= ")  # a bullet, or the first of two columns
ENTRY = re.compile(r" +[^ ]+: ")  # an item of a list without bullets


def terminal_width(stream: TextIO) -> int:
    """Return the number of columns behind a stream, which is unlimited for a pipe or a file."""
    if not stream.isatty():
        return sys.maxsize
    columns = os.environ.get("COLUMNS", "")
    if columns.isdecimal() and int(columns):
        return int(columns)
    with suppress(OSError, ValueError):
        return os.get_terminal_size(stream.fileno()).columns or DEFAULT_WIDTH
    return DEFAULT_WIDTH


def text_width(text: str) -> int:
    """Return the number of columns that a text takes. Wide characters, such as Chinese ones, take two."""
    return len(text) + sum(east_asian_width(character) in ("W", "F") for character in text)


def aligned(columns: Iterable[Sequence[str]]) -> list[str]:
    """Return the lines of a table without borders."""
    padded = []
    for cells in columns:
        width = max(map(text_width, cells))
        padded.append([cell + " " * (width - text_width(cell)) for cell in cells])
    return ["  ".join(row).rstrip() for row in zip(*padded, strict=True)]


def wrap_line(line: str, width: int) -> list[str]:
    """Break a line at blanks. The later lines start below its text, after any indentation, bullet or first column."""
    if text_width(line) <= width or COMMAND_LINE.match(line) or TRACEBACK_LINE.match(line):
        return [line]
    label = LABEL.match(line)
    margin = label.end() if label and label.end() <= width // 2 else len(line) - len(line.lstrip(" "))
    indent = " " * (margin + 2 if ENTRY.match(line) and not label else margin)
    lines = [line[:margin]]
    for blanks, unit in UNIT.findall(line, margin):
        longer = lines[-1] + blanks + unit
        if text_width(longer) <= width or not blanks:
            lines[-1] = longer
        else:
            lines.append(indent + unit)
    return lines


def wrap(text: str, width: int) -> str:
    """Wrap each line of a text."""
    return "\n".join(part for line in text.split("\n") for part in wrap_line(line, width))


def print_wrapped(text: str, stream: TextIO | None = None) -> None:
    """Print a text, by default to standard output, with control characters escaped and URLs redacted."""
    stream = stream or sys.stdout
    print(wrap(visible(masked(text)), terminal_width(stream)), file=stream, flush=True)


def print_help(text: str) -> None:
    """Print a help page. A paragraph without indented lines is filled again if it is too wide."""
    width = terminal_width(sys.stdout)
    paragraphs = []
    for paragraph in text.split("\n\n"):
        lines = paragraph.split("\n")
        is_prose = not any(line.startswith(" ") for line in lines)
        is_too_wide = max(map(text_width, lines)) > width
        paragraphs.append(" ".join(lines) if is_prose and is_too_wide else paragraph)
    print_wrapped("\n\n".join(paragraphs))
