"""The signals that stop a command: those of a scheduler, Ctrl-C, and a closed terminal."""

from __future__ import annotations

import contextlib
import signal
from collections.abc import Callable, Iterable, Iterator

from rlhf_cli.common.children import STOP_SIGNALS, WARNING_SIGNALS

COMMAND_SIGNALS = (*STOP_SIGNALS, signal.SIGINT, signal.SIGHUP)


def reported_signal(signum: int) -> int:
    """The signal in the exit code. A warning counts as SIGTERM, so that a job script has one code to requeue on."""
    return int(signal.SIGTERM) if signum in WARNING_SIGNALS else signum


def caught_signals() -> list[signal.Signals]:
    """The signals to handle, without SIGHUP if nohup ignores it."""
    is_nohup = signal.getsignal(signal.SIGHUP) == signal.SIG_IGN
    return [signum for signum in COMMAND_SIGNALS if not (is_nohup and signum == signal.SIGHUP)]


@contextlib.contextmanager
def handling_signals(handler: Callable[[int, object], None]) -> Iterator[None]:
    """Install a handler while the body runs. Python could not restore a handler of native code, so that one stays."""
    signums = [signum for signum in caught_signals() if signal.getsignal(signum) is not None]
    previous = {signum: signal.signal(signum, handler) for signum in signums}
    try:
        yield
    finally:
        for signum, old in previous.items():
            signal.signal(signum, old)


def call_own_handlers(received: Iterable[int]) -> None:
    """Deliver a scheduler's signals to the program's own handlers, such as the one with which submitit requeues."""
    for signum in received:
        if signum in STOP_SIGNALS and callable(signal.getsignal(signum)):
            signal.raise_signal(signum)
