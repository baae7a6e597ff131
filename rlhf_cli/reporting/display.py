"""The terminal of a run: progress, messages and tables."""

from __future__ import annotations

import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Literal, TextIO

from rich.console import Console
from rich.markup import escape
from rich.progress import BarColumn, MofNCompleteColumn, Progress, SpinnerColumn, TextColumn, TimeElapsedColumn
from rich.table import Column
from rich.table import Table as RichTable
from rich.text import Text

from rlhf_cli.common.wrapping import wrap
from rlhf_cli.distributed.process import Terminal
from rlhf_cli.errors import message, visible
from rlhf_cli.reporting.box import boxed
from rlhf_cli.reporting.tables import Table
from rlhf_cli.store import live

LINE_SECONDS = 10.0  # between two lines when there is no bar
RECORD_SECONDS = 1.0  # between two records of the progress
ROWS_PER_HEAD = 20  # so that a screen of 24 lines shows the names of the columns
LOG_COLUMNS = 120
ERASE_LINE = "\r\x1b[K"


class Display:
    """Shows progress, with a bar in a terminal and as lines elsewhere, and messages in between. Rank 0 only.

    Args:
        terminal: A stream without a log behind it gets the details too.
        is_verbose: Show the details that otherwise go only to the log.
        run_dir: Gets the progress too, for `rlhf status`.
    """

    def __init__(
        self,
        terminal: TextIO,
        mode: Literal["auto", "bar", "lines", "none"],
        title: str,
        is_verbose: bool = False,
        run_dir: Path | None = None,
    ):
        # FORCE_COLOR and the like would put escapes into files that stand for a terminal.
        self.console = Console(file=terminal, force_terminal=terminal.isatty(), highlight=False, soft_wrap=True)
        # rich hides the cursor while there is a bar, and a rank that breaks would leave the user without one.
        self.console.show_cursor = lambda show=True: False  # type: ignore[method-assign]
        self._details = self.console
        if isinstance(terminal, Terminal) and not is_verbose:
            self._details = Console(file=terminal.log, force_terminal=False, width=LOG_COLUMNS, soft_wrap=True)
        if mode == "auto":
            mode = "bar" if terminal.isatty() else "lines"
        self.mode = mode
        self.title = title
        self._run_dir = run_dir
        self._last_record = 0.0
        self._bar: Progress | None = None
        self._bar_values = ""  # which stay beside the name of a phase
        self._has_open_line = False
        self._last_line = 0.0
        self._announced: set[str] = set()
        self._widths: dict[str, int] = {}
        self._rows_since_head = 0

    @property
    def width(self) -> int:
        """The columns of the terminal; a file or a pipe has no limit."""
        return self.console.width if self.console.is_terminal else sys.maxsize

    # --- progress

    def start(self, done: int, total: int, unit: str = "step") -> None:
        """Begin at step `done` of `total`; unit: what a step is."""
        self._unit = unit
        self._started = time.monotonic()
        self._start_step = done
        self._total = total
        self._record(done)
        self._bar_values = ""
        if self.mode == "bar":
            self._erase_open_line()
            self._bar = Progress(
                TextColumn("{task.description}"),
                BarColumn(bar_width=max(6, min(24, self.width - 90))),
                MofNCompleteColumn(table_column=Column(no_wrap=True)),
                TimeElapsedColumn(table_column=Column(no_wrap=True)) if self.width >= 100 else SpinnerColumn(),
                TextColumn("{task.fields[text]}", markup=False, table_column=Column(no_wrap=True, ratio=1)),
                console=self.console,
                expand=True,
                transient=True,
                redirect_stdout=False,  # what libraries print belongs into the rank's log
                redirect_stderr=False,
            )
            self._task = self._bar.add_task(self.title, total=total, completed=done, text="")
            self._bar.start()

    def restart_clock(self, spent_seconds: float = 0.0) -> None:
        """Leave the time since `start`, such as a first evaluation, out of the estimate of the time left.

        Args:
            spent_seconds: The part of that time that belongs to the first step.
        """
        self._started = time.monotonic() - spent_seconds

    def step(self, done: int, metrics: Mapping[str, str]) -> None:
        """Show that `done` steps are finished, with metrics such as {"loss": "3.214"}."""
        self._record(done)
        left = {"left": self._time_left(done)}
        if self._bar is not None:
            self._update_bar(done, {**left, **metrics})
        else:
            text = f"{self.title} {self._unit} {done}/{self._total}  {'  '.join(_labeled({**metrics, **left}))}"
            self._line(text, at_once=done in (self._start_step + 1, self._total))

    def iteration(self, done: int, metrics: Mapping[str, str], extras: Mapping[str, str]) -> None:
        """Print the lasting row of a finished iteration. Its last columns, `extras`, are shown if they fit."""
        self._record(done)
        self._update_bar(done, dict(list(metrics.items())[:2]))
        cells = {self._unit: f"{done}/{self._total}", **metrics, "left": self._time_left(done), **extras}
        # Some slack, since a number that outgrows its column needs a new head.
        widths = {name: max(len(name), len(cell) + 1) for name, cell in cells.items()}
        has_grown = any(len(cell) > self._widths.get(name, -1) for name, cell in cells.items())
        if has_grown:
            self._widths = {name: max(width, self._widths.get(name, 0)) for name, width in widths.items()}
        if has_grown or self._rows_since_head >= ROWS_PER_HEAD:
            self._rows_since_head = 0
            self._row(self._aligned({name: name for name in cells}))
        self._row(self._aligned(cells))

    def held_out(self, done: int, metrics: Mapping[str, str]) -> None:
        """Print an evaluation under the iterations' columns of the same names, followed by its other metrics."""
        widths = {} if self.mode == "none" else self._widths
        aligned = {name: cell for name, cell in metrics.items() if len(cell) <= widths.get(name, -1)}
        start = self._aligned({self._unit: "held-out", **aligned}) if aligned else f"held-out {done}/{self._total}"
        self.values(start, {name: cell for name, cell in metrics.items() if name not in aligned})
        self._rows_since_head += 1

    def values(self, start: str, metrics: Mapping[str, str]) -> None:
        """Print labeled values after `start`. A line that is too long breaks between two of them."""
        lines = [start]
        for pair in _labeled(metrics):
            if len(lines[-1]) + 2 + len(pair) > self.width:
                lines.append(" " * 8)
            lines[-1] += f"  {pair}"
        self.say("\n".join(lines))

    def phase(self, text: str) -> None:
        """Show the current phase of a long step."""
        if self._bar is not None:
            self._bar.update(self._task, text=message(f"{self._bar_values}  {text}".lstrip()))
        elif self.mode == "bar":
            self._open_line(text)
        else:
            self._line(f"{self.title} {text}")

    def announce(self, text: str) -> None:
        """Name a phase that may take long: until the next output, or else in a line of its own the first time."""
        is_new = text not in self._announced
        self._announced.add(text)
        if is_new and self.mode == "lines":
            self.say(f"{text} ...")
        elif self.mode == "bar":
            if is_new:
                self.detail(f"{text} ...")
            self.phase(text)

    def stop(self) -> None:
        """Take the bar away."""
        self._erase_open_line()
        if self._bar is not None:
            self._bar.stop()
            self._bar = None

    def _record(self, done: int) -> None:
        if self._run_dir is None:
            return
        now = time.time()
        is_due = abs(now - self._last_record) >= RECORD_SECONDS or done in (self._start_step, self._total)
        if is_due:
            self._last_record = now
            left = self._seconds_left(done) if done > self._start_step else None
            live.write_progress(self._run_dir, live.Progress(self._unit, done, self._total, left, now))

    def _seconds_left(self, done: int) -> float:
        return (time.monotonic() - self._started) / max(1, done - self._start_step) * (self._total - done)

    def _time_left(self, done: int) -> str:
        left = int(self._seconds_left(done))
        return f"{left // 3600}:{left // 60 % 60:02d}:{left % 60:02d}"

    def _update_bar(self, done: int, metrics: Mapping[str, str]) -> None:
        pairs = _labeled(metrics)
        self._bar_values = "  ".join(pairs[:2])
        if self._bar is not None:
            self._bar.update(self._task, completed=done, text="  ".join(pairs))

    def _aligned(self, cells: Mapping[str, str]) -> str:
        """The cells in their columns, without the last columns if the terminal is too narrow."""
        row = ""
        for name, width in self._widths.items():
            longer = f"{row}  {cells.get(name, ''):>{width}}" if row else cells[name].rjust(width)
            if len(longer) > self.width:
                break
            row = longer
        return row.rstrip()

    def _row(self, text: str) -> None:
        self._rows_since_head += 1
        if self.mode != "none":
            self.say(text)

    def _line(self, text: str, at_once: bool = False) -> None:
        now = time.monotonic()
        if self.mode == "lines" and (at_once or now - self._last_line >= LINE_SECONDS):
            self._last_line = now
            self.say(text)

    def _open_line(self, text: str) -> None:
        """Show a line that the next output replaces. Unlike a bar it is drawn once, so a download can draw its own."""
        if self.console.is_terminal:
            self._has_open_line = True
            self.console.file.write(f"{ERASE_LINE}{message(text)[: self.width - 5]} ...")
            self.console.file.flush()

    def _erase_open_line(self) -> None:
        if self._has_open_line:
            self._has_open_line = False
            self.console.file.write(ERASE_LINE)

    # --- messages and tables

    def say(self, text: str) -> None:
        """Print a message, wrapped between words. The log gets its lines whole, so that they can be searched."""
        text = message(text)
        wrapped = wrap(text, self.width)
        terminal: object = self.console.file
        if wrapped != text and isinstance(terminal, Terminal):
            with terminal.logged_as(text):
                self._print(Text(wrapped))
        else:
            self._print(Text(wrapped))

    def detail(self, text: str) -> None:
        """Write a line to the log, and with logging.verbose to the terminal too."""
        if self._details is self.console:
            self.say(text)
        else:
            self._print(Text(message(text)), is_detail=True)

    def table(
        self, title: str, rows: list[tuple[str, str]], is_detail: bool = False, breaks_words: bool = False
    ) -> None:
        """Print a two-column summary, in which paths and commands stay whole.

        Args:
            breaks_words: Break any word that is too wide instead, for a dataset's text that may have no spaces.
        """
        console = self._details if is_detail else self.console
        cells = [(message(name), message(value)) for name, value in rows]
        self._print(Text(wrap(message(title), console.width), style="table.title"), is_detail)
        self._print(Text("\n".join(boxed(cells, console, breaks_words))), is_detail)

    def grid(self, table: Table, lines: bool = False, is_detail: bool = False) -> None:
        """A table with a head; lines: between its rows, for texts of several lines. Not shown with progress=none."""
        if self.mode == "none" and not is_detail:
            return
        # Names may differ at their ends, so they are folded rather than cut.
        heads = (Column(escape(visible(name)), overflow="fold") for name in table.head)
        shown = RichTable(*heads, title=escape(message(table.caption)), title_justify="left", show_lines=lines)
        for row in table.rows:  # Text: brackets in a response are no markup
            shown.add_row(*(Text("–" if cell is None else visible(cell)) for cell in row))
        self._print(shown, is_detail)

    def _print(self, shown: Text | RichTable, is_detail: bool = False) -> None:
        console = self._details if is_detail else self.console
        if console is self.console:
            self._erase_open_line()
        console.print(shown)


def _labeled(metrics: Mapping[str, str]) -> list[str]:
    return [message(f"{name} {value}") for name, value in metrics.items()]
