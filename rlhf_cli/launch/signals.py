"""The signals that stop a command: those of a scheduler, Ctrl-C, and a closed terminal."""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from rlhf_cli.common.children import STOP_SIGNALS, WARNING_SIGNALS

COMMAND_SIGNALS = (*STOP_SIGNALS, signal.SIGINT, signal.SIGHUP)

_handled: set[int] = set()


def reported_signal(signum: int) -> int:
    """The signal in the exit code. A warning counts as SIGTERM, so that a job script has one code to requeue on."""
    return int(signal.SIGTERM) if signum in WARNING_SIGNALS else signum


def caught_signals() -> list[signal.Signals]:
    """The signals to handle. Under nohup, those of the terminal stay ignored if they are.

    A script's `&` ignores SIGINT. Without nohup it is handled anyway, since scripts stop their runs with `kill -INT`.
    """
    ignored = {signum for signum in (signal.SIGINT, signal.SIGHUP) if signal.getsignal(signum) == signal.SIG_IGN}
    is_nohup = signal.SIGHUP in ignored
    return [signum for signum in COMMAND_SIGNALS if not (is_nohup and signum in ignored)]


@contextlib.contextmanager
def handling_signals(handler: Callable[[int, object], None]) -> Iterator[None]:
    """Install a handler while the body runs. Python could not restore a handler of native code, so that one stays."""

    def handle(signum: int, frame: object) -> None:
        _handled.add(signum)
        handler(signum, frame)

    signums = [signum for signum in caught_signals() if signal.getsignal(signum) is not None]
    previous = {signum: signal.signal(signum, handle) for signum in signums}
    try:
        yield
    finally:
        for signum, old in previous.items():
            signal.signal(signum, old)


def stop_calling_script(exit_code: int) -> None:
    """After Ctrl-C, end by SIGINT if the parent is bash, which otherwise runs the script's next line.

    Bash reports that as 130. Any other parent gets the exit code, since it would read a signal as a different status.
    """
    if exit_code != 128 + signal.SIGINT and signal.SIGINT not in _handled:  # it may have come after the last step
        return
    with contextlib.suppress(OSError):  # another user's process
        if Path(f"/proc/{os.getppid()}/exe").readlink().name.removesuffix(" (deleted)") == "bash":
            signal.signal(signal.SIGINT, signal.SIG_DFL)
            signal.raise_signal(signal.SIGINT)


def call_own_handlers(received: Iterable[int]) -> None:
    """Deliver a scheduler's signals to the program's own handlers, such as the one with which submitit requeues."""
    for signum in received:
        if signum in STOP_SIGNALS and callable(signal.getsignal(signum)):
            signal.raise_signal(signum)
