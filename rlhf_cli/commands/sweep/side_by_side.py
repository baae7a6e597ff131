"""Several runs at a time on one node: each is a child process with its own GPUs and its fraction of the cores."""

from __future__ import annotations

import contextlib
import ctypes
import multiprocessing
import os
import select
import signal
import sys
from collections.abc import Callable
from dataclasses import dataclass
from multiprocessing.process import BaseProcess
from typing import NamedTuple, TextIO

from rlhf_cli.commands.sweep.words import PARALLEL
from rlhf_cli.common.children import signals_blocked
from rlhf_cli.common.messages import tell_error
from rlhf_cli.common.wrapping import terminal_width, wrap_line
from rlhf_cli.distributed.process import PR_SET_PDEATHSIG
from rlhf_cli.errors import EXIT_FAILED, ConfigError, Problem
from rlhf_cli.launch.launcher import POLL_SECONDS
from rlhf_cli.launch.layout import layout, threads_per_rank
from rlhf_cli.launch.signals import COMMAND_SIGNALS, caught_signals, handling_signals, reported_signal
from rlhf_cli.node.gpus import gpu_names
from rlhf_cli.options.schema import LaunchConfig


class Resources(NamedTuple):
    """What one run gets. num_threads: for each of its ranks."""

    num_gpus: int
    num_threads: int

    def environment(self, free_gpus: list[str]) -> dict[str, str]:
        """The variables that confine a run to the first of the free GPUs. The user's number of threads is kept."""
        variables = {"OMP_NUM_THREADS": os.environ.get("OMP_NUM_THREADS", str(self.num_threads))}
        if self.num_gpus:
            variables["CUDA_VISIBLE_DEVICES"] = ",".join(free_gpus[: self.num_gpus])
        return variables


class Task(NamedTuple):
    """work: runs in the child process, and returns its exit code."""

    work: Callable[[], int]
    resources: Resources


def resources(launch: LaunchConfig | None, num_parallel: int) -> Resources:
    """One GPU for each rank; with launch.num_processes=auto, an equal fraction of the visible GPUs.

    Raises ConfigError unless the run is started on this node alone, or when there are fewer GPUs than parallel runs.
    """
    plan = layout(launch)
    if plan.how != "local" or len(plan.ranks) > 1:
        where = {"slurm": "through Slurm", "ssh": "over ssh", "local": "on several nodes"}[plan.how]
        raise ConfigError(Problem(PARALLEL, f"divides one node, but these runs are started {where}; remove it"))
    num_gpus = len(gpu_names())
    if 0 < num_gpus < num_parallel:
        wrong = f"{num_parallel} runs at a time need as many GPUs, {num_gpus} are visible"
        raise ConfigError(Problem(PARALLEL, f"{wrong}; allowed: 1 to {num_gpus}"))
    num_ranks = plan.ranks[0]
    if num_gpus and launch and launch.num_processes == "auto":
        num_ranks = num_gpus // num_parallel
    if num_gpus:
        return Resources(num_ranks, threads_per_rank(min(num_gpus, num_ranks * num_parallel)))
    return Resources(0, threads_per_rank(num_ranks * num_parallel))


def run_side_by_side(tasks: list[Task], num_parallel: int, finished: Callable[[int, int], None]) -> int:
    """Start the tasks in order, each as soon as a place and enough GPUs are free.

    A stop signal is passed on to all running tasks. No task starts after that, or after one was stopped by itself.

    Args:
        finished: Called with the index and the exit code of each task that has ended.

    Returns:
        128 + the signal that stopped the tasks, or 0.
    """
    all_gpus = gpu_names()
    waiting = list(enumerate(tasks))
    running: list[_Child] = []
    stop_code = 0

    def stop(signum: int, frame: object) -> None:
        nonlocal stop_code
        stop_code = stop_code or 128 + reported_signal(signum)
        for child in running:
            child.send(signum)

    with handling_signals(stop):
        try:
            while running or (waiting and not stop_code):
                free = [gpu for gpu in all_gpus if not any(gpu in child.gpus for child in running)]
                # A child must be in `running` before the next signal is passed on.
                with signals_blocked(COMMAND_SIGNALS):
                    has_place = waiting and not stop_code and len(running) < num_parallel
                    if has_place and waiting[0][1].resources.num_gpus <= len(free):
                        running.append(_start(*waiting.pop(0), free))
                        continue
                select.select([pipe.descriptor for child in running for pipe in child.open_pipes], [], [], POLL_SECONDS)
                for child in list(running):
                    if (code := child.poll()) is not None:
                        running.remove(child)
                        stop_code = stop_code or (code if code > 128 else 0)
                        finished(child.index, code)
        finally:  # after an error of ours, such as a full disk
            for child in running:
                child.send(signal.SIGTERM)
            for child in running:
                while child.poll() is None:
                    child.process.join(POLL_SECONDS)
    return stop_code


@dataclass
class _Pipe:
    """One output stream of a child, which is copied to ours in whole lines."""

    descriptor: int
    stream: TextIO
    prefix: str
    rest: bytes = b""
    is_open: bool = True

    def copy(self) -> None:
        with contextlib.suppress(BlockingIOError):
            while self.is_open:
                received = os.read(self.descriptor, 65536)
                self.is_open = bool(received)
                *lines, self.rest = (self.rest + received).split(b"\n")
                self._show(lines)

    def close(self) -> None:
        self._show([self.rest])
        os.close(self.descriptor)

    def _show(self, lines: list[bytes]) -> None:
        with contextlib.suppress(OSError):  # a closed terminal or pipe; the runs continue
            width = terminal_width(self.stream) - len(self.prefix) - 1
            for line in filter(None, lines):
                for part in wrap_line(line.decode(errors="replace"), width):
                    print(self.prefix, part, file=self.stream, flush=True)


@dataclass
class _Child:
    index: int
    process: BaseProcess
    gpus: list[str]
    pipes: list[_Pipe]

    @property
    def open_pipes(self) -> list[_Pipe]:
        return [pipe for pipe in self.pipes if pipe.is_open]

    def send(self, signum: int) -> None:
        if self.process.pid and self.process.exitcode is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.process.pid, signum)

    def poll(self) -> int | None:
        """Copy new output. Returns the exit code as a shell reports it, once the child has ended."""
        code = self.process.exitcode
        for pipe in self.pipes:
            pipe.copy()
        if code is None:
            return None
        for pipe in self.pipes:
            pipe.close()
        return 128 + reported_signal(-code) if code < 0 else code


def _start(index: int, task: Task, free_gpus: list[str]) -> _Child:
    """Fork, so that the child runs the config that was checked, even if its files have been edited since."""
    pipes = []
    write_ends = []
    for stream in (sys.stdout, sys.stderr):
        read_end, write_end = os.pipe()
        os.set_blocking(read_end, False)
        pipes.append(_Pipe(read_end, stream, f"[{index + 1}]"))
        write_ends.append(write_end)
    arguments = (task.work, task.resources.environment(free_gpus), write_ends, os.getpid())
    process = multiprocessing.get_context("fork").Process(target=_be_child, args=arguments)
    process.start()
    for write_end in write_ends:
        os.close(write_end)
    return _Child(index, process, free_gpus[: task.resources.num_gpus], pipes)


def _be_child(work: Callable[[], int], environment: dict[str, str], write_ends: list[int], parent: int) -> None:
    os.setsid()  # so that Ctrl-C reaches only the parent, which passes it on once
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, int(signal.SIGKILL))
    if os.getppid() != parent:  # it died before the line above
        sys.exit(EXIT_FAILED)
    os.environ.update(environment)
    for descriptor, write_end in enumerate(write_ends, start=1):
        os.dup2(write_end, descriptor)
    sys.stdout = open(1, "w", encoding="utf-8", closefd=False)  # noqa: SIM115
    sys.stderr = open(2, "w", encoding="utf-8", closefd=False)  # noqa: SIM115
    for signum in caught_signals():
        signal.signal(signum, signal.SIG_DFL)  # until the launcher handles them, there is no progress to save
    signal.pthread_sigmask(signal.SIG_UNBLOCK, COMMAND_SIGNALS)
    try:
        sys.exit(work())
    except Exception as error:
        sys.exit(tell_error(error))
