"""The terminal of a run: progress, messages and tables."""

from __future__ import annotations

import time
from typing import Literal, TextIO

from rich.console import Console
from rich.markup import escape
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn
from rich.table import Table as RichTable
from rich.text import Text

from rlhf_cli.errors import message, visible
from rlhf_cli.runtime.output.tables import Table

LINE_SECONDS = 10.0  # between two lines when there is no bar


class Display:
    """Shows steps, as a progress bar in a terminal and as lines elsewhere, and messages in between. Rank 0 only."""

    def __init__(self, terminal: TextIO, mode: Literal["auto", "bar", "lines", "none"], title: str):
        # FORCE_COLOR and the like would put escapes into files that stand for a terminal.
        self.console = Console(file=terminal, force_terminal=terminal.isatty(), highlight=False, soft_wrap=True)
        # rich hides the cursor while there is a bar, and a rank that breaks would leave the user without one.
        self.console.show_cursor = lambda show=True: False  # type: ignore[method-assign]
        if mode == "auto":
            mode = "bar" if terminal.isatty() else "lines"
        self.mode, self.title = mode, title
        self._bar: Progress | None = None
        self._last_line = 0.0
        self._announced: set[str] = set()

    def start(self, done: int, total: int, unit: str = "step") -> None:
        """Begin at step `done` of `total`; unit: what a step is."""
        self._unit = unit
        self._started, self._start_step, self._total = time.monotonic(), done, total
        if self.mode == "bar":
            self._bar = Progress(
                *(TextColumn("{task.description}"), BarColumn(bar_width=24), MofNCompleteColumn(), TimeElapsedColumn()),
                TextColumn("{task.fields[text]}", markup=False),
                console=self.console,
                transient=True,
                redirect_stdout=False,  # what libraries print belongs into the rank's log
                redirect_stderr=False,
            )
            self._task = self._bar.add_task(self.title, total=total, completed=done, text="")
            self._bar.start()

    def restart_clock(self) -> None:
        """Leave the time since `start`, such as a first evaluation, out of the estimate of the time left."""
        self._started = time.monotonic()

    def step(self, done: int, metrics: dict[str, str]) -> None:
        """Show that `done` steps are finished, with metrics such as {"loss": "3.214"}."""
        seconds = time.monotonic() - self._started
        left = int(seconds / max(1, done - self._start_step) * (self._total - done))
        text = message("  ".join(f"{k} {v}" for k, v in metrics.items()))
        text = f"{text}  left {left // 3600}:{left // 60 % 60:02d}:{left % 60:02d}"
        if self._bar is not None:
            self._bar.update(self._task, completed=done, text=text)
        else:
            at_once = self._unit == "iteration" or done in (self._start_step + 1, self._total)
            self._line(f"{self.title} {self._unit} {done}/{self._total}  {text}", at_once)

    def phase(self, text: str) -> None:
        """Show what goes on inside a long step."""
        if self._bar is not None:
            self._bar.update(self._task, text=message(text))
        else:
            self._line(f"{self.title} {text}")

    def announce(self, text: str) -> None:
        """Name a phase that may take long: beside the bar, or else in a line of its own the first time."""
        if self._bar is not None:
            self._bar.update(self._task, text=message(text))
        elif self.mode != "none" and text not in self._announced:
            self._announced.add(text)
            self.say(f"{text} ...")

    def _line(self, text: str, at_once: bool = False) -> None:
        now = time.monotonic()
        if self.mode == "lines" and (at_once or now - self._last_line >= LINE_SECONDS):
            self._last_line = now
            self.say(text)

    def say(self, text: str) -> None:
        self.console.print(Text(message(text)))

    def table(self, title: str, rows: list[tuple[str, str]]) -> None:
        """A two-column summary."""
        table = RichTable(title=escape(message(title)), show_header=False, title_justify="left")
        table.add_column()
        table.add_column(overflow="fold")  # rendered rows and paths have no spaces to break at
        for name, value in rows:
            table.add_row(Text(message(name)), Text(message(value)))
        self.console.print(table)

    def grid(self, table: Table, lines: bool = False) -> None:
        """A table with a head; lines: between its rows, for texts of several lines. Not shown with progress=none."""
        if self.mode == "none":
            return
        heads = (escape(visible(name)) for name in table.head)
        shown = RichTable(*heads, title=escape(message(table.caption)), title_justify="left", show_lines=lines)
        for row in table.rows:  # Text: brackets in a response are no markup
            shown.add_row(*(Text("–" if cell is None else visible(cell)) for cell in row))
        self.console.print(shown)

    def stop(self) -> None:
        """Take the bar away."""
        if self._bar is not None:
            self._bar.stop()
            self._bar = None
