"""Run a command, and measure the CPU time and the memory of its processes."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import NamedTuple

import psutil

from harness.compare import SHOWN_CHARACTERS

POLL_SECONDS = 0.05
POLLS_PER_SEARCH = 10  # for new processes, which reads all of /proc
STOPPED_CODES = (-signal.SIGTERM, 128 + signal.SIGTERM)


class CommandFailed(Exception):
    """A command has ended with an error."""


class Command(NamedTuple):
    """A program to measure.

    Attributes:
        until: Called repeatedly with the output so far. When it returns True, the program gets SIGTERM.
        times_itself: The last word of its output is the CPU seconds to report.
    """

    argv: Sequence[str]
    stdin: Path = Path(os.devnull)
    until: Callable[[str], bool] | None = None
    times_itself: bool = False


class Usage(NamedTuple):
    seconds: float
    peak_mb: float


def measure(command: Command, env: Mapping[str, str], folder: Path) -> Usage:
    """Run a command in a folder. Raises CommandFailed with the end of its output."""
    log = folder / "output.log"
    began = _seconds_of_children()
    peak_bytes = 0
    is_stopped = False
    polls = count()
    with command.stdin.open("rb") as stdin, log.open("wb") as output:
        process = subprocess.Popen(command.argv, env=env, cwd=folder, stdin=stdin, stdout=output, stderr=output)
    root = psutil.Process(process.pid)
    try:
        while process.poll() is None:
            if next(polls) % POLLS_PER_SEARCH == 0:
                children = root.children(recursive=True)
            is_due = command.until and not is_stopped and command.until(log.read_text("utf-8", "replace"))
            peak_bytes = max(peak_bytes, *map(_private_bytes, [root, *children]))
            if is_due:
                process.terminate()
                is_stopped = True
            time.sleep(POLL_SECONDS)
    finally:
        process.terminate()
        process.wait()
    shown = log.read_text("utf-8", "replace")
    if process.returncode and not (is_stopped and process.returncode in STOPPED_CODES):
        raise CommandFailed(f"exit code {process.returncode} in {folder}:\n{shown[-SHOWN_CHARACTERS:]}")
    seconds = float(shown.split()[-1]) if command.times_itself else _seconds_of_children() - began
    return Usage(seconds, peak_bytes / 1e6)


def _seconds_of_children() -> float:
    times = os.times()
    return times.children_user + times.children_system


def _private_bytes(process: psutil.Process) -> int:
    with suppress(psutil.NoSuchProcess):
        memory = process.memory_info()
        return memory.rss - memory.shared
    return 0
