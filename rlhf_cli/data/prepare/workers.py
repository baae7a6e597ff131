"""Apply a function to a stream of chunks on all available cores, in order and with bounded memory."""

from __future__ import annotations

import ctypes
import gc
import math
import multiprocessing
import os
import signal
import sys
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from contextlib import suppress
from itertools import chain, islice
from multiprocessing.context import ForkContext, ForkProcess
from pathlib import Path
from typing import Any

from rlhf_cli.common.children import signals_blocked
from rlhf_cli.errors import RunFailed

MAX_WORKERS = 16  # the process that reads the files cannot feed more
MIN_CHUNKS = 4  # fewer are not worth starting processes for
CHUNKS_PER_WORKER = 3  # in flight, so that no worker waits for the reader
MAX_SIZE_IN_FLIGHT = 1 << 28  # matters only for chunks that hold a whole large document
GC_THRESHOLD = 20_000  # allocations between collections; the default of 700 scans each chunk many times
PR_SET_PDEATHSIG = 1  # linux/prctl.h


_function: Callable[[Any], Any]  # set in a worker only


def available_cores() -> int:
    """Return the number of cores that this process may use, within its affinity and its container's CPU quota."""
    cores = len(os.sched_getaffinity(0))
    with suppress(OSError, ValueError):  # no cgroup, or "max"
        quota, period = Path("/sys/fs/cgroup/cpu.max").read_text(encoding="ascii").split()
        cores = min(cores, math.ceil(int(quota) / int(period)))
    return cores


def map_chunks[Result, Chunk](
    function: Callable[[Any], Result],
    chunks: Iterator[Chunk],
    argument: Callable[[Chunk], Any],
    size: Callable[[Chunk], int],
) -> Iterator[tuple[Chunk, Result]]:
    """Yield each chunk with `function(argument(chunk))`, in order.

    Workers are forked, so they inherit `function`; only arguments and results are pickled. If `chunks` raises, the
    chunks before the error are yielded first, as they would be without workers.
    """
    failures: list[Exception] = []

    def until_failure() -> Iterator[Chunk]:
        try:
            yield from chunks
        except Exception as error:
            failures.append(error)

    stream = until_failure()
    first = list(islice(stream, MIN_CHUNKS))
    workers = min(available_cores(), MAX_WORKERS)
    if workers == 1 or len(first) < MIN_CHUNKS or multiprocessing.current_process().daemon:
        for chunk in chain(first, stream):
            yield chunk, function(argument(chunk))
    else:
        yield from _map_in_workers(function, chain(first, stream), argument, size, workers)
    if failures:
        raise failures[0]


class _Worker(ForkProcess):
    def start(self) -> None:
        with signals_blocked():
            super().start()

    def terminate(self) -> None:
        """A pool that has lost a worker ends the others with this, and SIGTERM is blocked."""
        self.kill()


class _WorkerContext(ForkContext):
    Process = _Worker


def _map_in_workers[Result, Chunk](
    function: Callable[[Any], Result],
    chunks: Iterator[Chunk],
    argument: Callable[[Chunk], Any],
    size: Callable[[Chunk], int],
    workers: int,
) -> Iterator[tuple[Chunk, Result]]:
    pool = ProcessPoolExecutor(workers, _WorkerContext(), _start_worker, (function,))
    pending: deque[tuple[Chunk, int, Future[Result]]] = deque()
    try:
        for chunk in chunks:
            pending.append((chunk, size(chunk), pool.submit(_call, argument(chunk))))
            while len(pending) > CHUNKS_PER_WORKER * workers or sum(n for _, n, _ in pending) > MAX_SIZE_IN_FLIGHT:
                done, _, future = pending.popleft()
                yield done, future.result()
        for done, _, future in pending:
            yield done, future.result()
    except BrokenProcessPool as error:
        raise RunFailed(
            "a tokenizing process was killed, probably for lack of memory; lower data.max_row_mb, or use fewer cores"
            " with taskset"
        ) from error
    finally:
        pool.shutdown(cancel_futures=True)


def _start_worker(function: Callable[[Any], Any]) -> None:
    global _function
    _function = function
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, int(signal.SIGKILL))
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent handles Ctrl-C
    os.environ["TOKENIZERS_PARALLELISM"] = "false"  # the library's threads do not survive a fork
    if torch := sys.modules.get("torch"):  # nor do those of torch, which an image processor may use
        torch.set_num_threads(1)
    gc.freeze()  # a collection would copy every inherited page
    gc.set_threshold(GC_THRESHOLD)


def _call(argument: Any) -> Any:
    return _function(argument)
