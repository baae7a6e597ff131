"""The terminal of `rlhf chat`: responses that are shown as they grow, typed lines and their history, and Ctrl-C."""

from __future__ import annotations

import atexit
import re
import shutil
import signal
import sys
import termios
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Protocol

from rich.cells import cell_len
from rich.console import Console
from rich.text import Text

from rlhf_cli.errors import visible

HISTORY, HISTORY_LINES = Path("~/.cache/rlhf/chat_history"), 1000
# Blanks and a word. Scripts that are written without blanks, and emoji, begin at the first of these characters.
WORD = re.compile("(\\s*)([^\\s\u2e80-\U0010ffff]+|\\S)")


class Speaker(Protocol):
    name: str
    colour: str


class Page:
    """Where a text is shown as it grows: whole words, in lines that fit the terminal, behind a bar in the colour of its
    speaker if there are several. Nothing in the text is obeyed. done: characters that are shown; column: of the cursor.
    """

    def __init__(self, console: Console, speaker: Speaker | None):
        self.console, self.speaker, self.done = console, speaker, 0
        self.width = shutil.get_terminal_size().columns - 1 if console.is_terminal else sys.maxsize
        if speaker is not None:
            console.print(Text(visible(speaker.name), f"bold {speaker.colour}"), soft_wrap=True)
        self._begin_line()

    def show(self, text: str, is_whole: bool = False) -> None:
        """text: all of it so far. Its last word is held back until it is whole, and blanks until a word follows."""
        words = list(WORD.finditer(text, self.done))
        for word in words if is_whole else words[:-1]:
            self._write(visible(word[1]), visible(word[2]))
            self.done = word.end()
        self.console.file.write("\n" * is_whole)
        self.console.file.flush()

    def _write(self, blanks: str, word: str) -> None:
        *lines, blanks = blanks.split("\n")
        if self.done and not lines and self.column + cell_len(blanks) + cell_len(word) > self.width:
            lines, blanks = [""], ""
        for line in lines:
            self.console.file.write(f"{line}\n")
            self._begin_line()
        self.console.file.write(blanks + word)
        self.column += cell_len(blanks) + cell_len(word)

    def _begin_line(self) -> None:
        self.column = 0
        if self.speaker is not None and self.console.is_terminal:
            self.console.print(Text("│ ", self.speaker.colour), end="")
            self.column = 2

    def note(self, text: str) -> None:
        """A line of ours below the text."""
        self._begin_line()
        self.console.print(Text(text, "dim"), soft_wrap=True)


def remember_lines() -> None:
    """Let lines be edited, and earlier ones be found again, those of earlier talks too."""
    try:
        import readline
    except ImportError:  # some builds of Python lack it
        return
    readline.parse_and_bind("set enable-bracketed-paste on")  # a pasted text is one question, whatever lines it has
    path = HISTORY.expanduser()
    with suppress(OSError):  # there is none yet
        readline.read_history_file(path)
    readline.set_history_length(HISTORY_LINES)

    def save() -> None:
        with suppress(OSError):  # a home that cannot be written
            path.parent.mkdir(parents=True, exist_ok=True)
            readline.write_history_file(path)

    atexit.register(save)


def typed_lines(has_person: bool) -> Iterator[str]:
    """What is typed or comes from a pipe, without empty lines. Ctrl-C throws away what has been typed of a line."""
    prompt, more = ("> ", "  ") if has_person else ("", "")
    while True:
        try:
            text = input(prompt)
            while text.endswith("\\"):
                text = text[:-1] + "\n"
                with suppress(EOFError):
                    text += input(more)
        except EOFError:
            if has_person:
                print()
            return
        except KeyboardInterrupt:
            if not has_person:
                raise
            print()
            continue
        if text.strip():
            yield text


@contextmanager
def interruptible(has_person: bool) -> Iterator[list[int]]:
    """Inside, Ctrl-C of a person adds to the list instead of ending the program, and what is typed is not shown until
    the next line is asked for."""
    pressed: list[int] = []
    if not has_person:
        yield pressed
        return
    before, terminal = signal.getsignal(signal.SIGINT), termios.tcgetattr(0)
    signal.signal(signal.SIGINT, lambda number, _: pressed.append(number))
    termios.tcsetattr(0, termios.TCSANOW, [*terminal[:3], terminal[3] & ~termios.ECHO, *terminal[4:]])
    try:
        yield pressed
    finally:
        termios.tcsetattr(0, termios.TCSANOW, terminal)
        signal.signal(signal.SIGINT, before)
