"""End a process that has done its work, whatever the user's code or a tracker has left running."""

from __future__ import annotations

import atexit
import gc
import io
import sys
import threading
from contextlib import suppress
from typing import NoReturn

from rlhf_cli.distributed.process import end_rank

THREAD_SECONDS = 5.0  # for other threads to end
HANDLER_SECONDS = 25.0  # then for the exit handlers, of which vLLM's may take 20


def exit_in_time(exit_code: int) -> NoReturn:
    """Exit as Python does, but with a limit on its wait for threads, and another on its exit handlers."""
    threads_have_ended = threading.Event()
    atexit.register(threads_have_ended.set)  # the last handler runs first

    def end() -> None:
        try:
            _flush_files()
        finally:
            end_rank(exit_code)

    def leave_threads_behind() -> None:
        if not threads_have_ended.wait(THREAD_SECONDS):
            atexit._run_exitfuncs()
            end()

    for thread in (
        threading.Thread(target=leave_threads_behind),
        threading.Timer(THREAD_SECONDS + HANDLER_SECONDS, end),
    ):
        thread.daemon = True
        thread.start()
    sys.exit(exit_code)


def _flush_files() -> None:
    """Write the buffers of the files that are still open, such as a reward function's own log."""
    for file in gc.get_objects():
        if type(file) in (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom):
            with suppress(OSError, ValueError):  # a full disk, or a closed file
                file.flush()
