"""Interrupt the user's code at a deadline or on request, and tell where it was.

A thread watches the clock, and a signal raises the interruption in the main thread, as Ctrl-C would.
"""

from __future__ import annotations

import itertools
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from types import FrameType
from typing import Any

SIGNAL = signal.SIGVTALRM  # SIGALRM belongs to the user's code, where graders set their own time limits with it
POLL_SECONDS = 0.1
# The time that `finally` blocks get. It is halved with each repetition, for a loop with a bare `except`.
REPEAT_SECONDS = 1.0
MIN_REPEAT_SECONDS = 0.001
GIVE_UP_SECONDS = 60.0  # after the deadline
# A regular expression keeps all other threads from running, except while it handles a signal. So a timer sends the
# signal too, after these seconds of CPU time and then at this interval.
CPU_TIMER_SECONDS = (1.0, 0.1)
MAX_FRAMES = 8  # shown from each end of a stack


class Interrupted(BaseException):
    """Not an Exception, so that the user's `except Exception` does not swallow it.

    Attributes:
        stack: Indented lines that name the running calls, the innermost last. Each starts with a line break.
    """

    def __init__(self, is_timeout: bool, stack: str):
        super().__init__(is_timeout, stack)
        self.is_timeout = is_timeout
        self.stack = stack


class Watchdog:
    """Watches one piece of the user's code. The callbacks run in another thread.

    Args:
        seconds: The time that it may take without `note_progress`.
        should_stop: Polled while it runs.
        on_stop: Called once, when it is interrupted because of `should_stop`.
        give_up: Called if it still runs long after its deadline, as native code or `except: continue` can.

    Attributes:
        awaited: The coroutines that it waits for, whose stacks show more than that of the waiting thread.
    """

    def __init__(
        self,
        seconds: float,
        should_stop: Callable[[], bool],
        on_stop: Callable[[Interrupted], object] = lambda interruption: None,
        give_up: Callable[[Interrupted], object] = lambda interruption: None,
    ):
        self.awaited: Sequence[Any] = ()
        self._seconds = seconds
        self._should_stop = should_stop
        self._on_stop = on_stop
        self._give_up = give_up
        self._has_ended = threading.Event()
        self._interruption: Interrupted | None = None
        self.note_progress()

    def note_progress(self) -> None:
        self._deadline = time.monotonic() + self._seconds

    def run[T](self, work: Callable[[], T]) -> T:
        """Return the result of `work`. Python lets no thread but the main one be interrupted.

        Raises:
            Interrupted: Also if `work` has caught it, since its result or error is then not to be trusted.
        """
        if threading.current_thread() is not threading.main_thread():
            return work()
        handler = signal.signal(SIGNAL, self._raise_interruption)
        timer = signal.setitimer(signal.ITIMER_VIRTUAL, *CPU_TIMER_SECONDS)
        thread = threading.Thread(target=self._watch, name="watchdog", daemon=True)
        thread.start()
        try:
            return _interruptible(work)
        finally:
            self._has_ended.set()
            signal.setitimer(signal.ITIMER_VIRTUAL, *timer)
            thread.join()
            signal.signal(SIGNAL, handler if callable(handler) else lambda *_: None)  # a late one must not kill
            if self._interruption is not None:
                raise self._interruption

    def _raise_interruption(self, signum: int, frame: FrameType | None) -> None:
        if self._interruption is not None and any(map(_is_entry, _callers(frame))):
            raise self._interruption

    def _watch(self) -> None:
        while not self._has_ended.wait(POLL_SECONDS):
            is_timeout = time.monotonic() > self._deadline
            if is_timeout or self._should_stop():
                self._interrupt(is_timeout)

    def _interrupt(self, is_timeout: bool) -> None:
        """Send the signal until the code has ended."""
        interruption = self._interruption = Interrupted(is_timeout, _describe(_stack(self.awaited)))
        if not is_timeout:
            self._on_stop(interruption)
        limit = max(self._deadline, time.monotonic()) + GIVE_UP_SECONDS
        pause = REPEAT_SECONDS
        while not self._has_ended.is_set():
            signal.pthread_kill(_main_thread_id(), SIGNAL)
            if not self._has_ended.wait(pause) and time.monotonic() > limit:
                self._give_up(interruption)
            pause = max(pause / 2, MIN_REPEAT_SECONDS)


def _interruptible[T](work: Callable[[], T]) -> T:
    """An interruption is raised only below this function, so it cannot hit the watchdog's own cleanup."""
    return work()


def _is_entry(frame: FrameType) -> bool:
    return frame.f_code is _interruptible.__code__


def _main_thread_id() -> int:
    return threading.main_thread().ident or 0


def _callers(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        frame = frame.f_back


def _stack(awaited: Sequence[Any]) -> list[FrameType]:
    """The frames of the watched code, the innermost last."""
    threads = {number: list(_callers(frame))[::-1] for number, frame in sys._current_frames().items()}
    unfinished = [chain for coroutine in awaited if (chain := list(_awaiting(coroutine)))]
    for chain, frames in itertools.product(unfinished, threads.values()):
        if chain[0] in frames:  # it blocks the event loop, and so all others
            return frames[frames.index(chain[0]) :]
    if unfinished:
        return unfinished[0]
    return list(itertools.dropwhile(lambda frame: not _is_entry(frame), threads[_main_thread_id()]))


def _awaiting(coroutine: Any) -> Iterator[FrameType]:
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        yield frame
        coroutine = coroutine.cr_await


def _describe(frames: Sequence[FrameType]) -> str:
    """Without our own frames, and without the text of the lines, which may hold a key."""
    package = f"{Path(__file__).parents[2]}/"
    codes = [(frame.f_code, frame.f_lineno) for frame in frames]
    lines = [f"{c.co_filename}:{line} in {c.co_name}" for c, line in codes if not c.co_filename.startswith(package)]
    if len(lines) > 2 * MAX_FRAMES:
        lines[MAX_FRAMES:-MAX_FRAMES] = ["..."]
    return "".join(f"\n  {line}" for line in lines)
