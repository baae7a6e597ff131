"""Start child processes that leave stopping to their rank.

Slurm signals every process of a job, but a rank needs its children until it has saved. So they start with the stop
signals blocked. The rank ends them with SIGKILL or by closing their input, and each ends when its rank dies.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

# Schedulers announce a time limit or a preemption with these (sbatch --signal, submitit, LSF).
WARNING_SIGNALS = (signal.SIGUSR1, signal.SIGUSR2)
# Each one saves and stops a run.
STOP_SIGNALS = (signal.SIGTERM, *WARNING_SIGNALS)


@contextmanager
def signals_blocked(signums: Iterable[int] = STOP_SIGNALS) -> Iterator[None]:
    """Block signals in the processes that the body starts, and in their descendants.

    Ignoring them would not suffice, since vLLM's workers install their own handlers.
    """
    previous = signal.pthread_sigmask(signal.SIG_BLOCK, signums)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous)


def protect_only_this_process() -> None:
    """Call this in a child that runs the user's code, which must be able to terminate its own subprocesses."""
    for signum in STOP_SIGNALS:
        signal.signal(signum, lambda signum, frame: None)  # exec resets a handler, but keeps a mask or SIG_IGN
    os.register_at_fork(after_in_child=restore_default_handlers)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)


def restore_default_handlers() -> None:
    for signum in STOP_SIGNALS:
        signal.signal(signum, signal.SIG_DFL)
