"""Start a sandbox, exchange messages with its supervisor, and end it."""

from __future__ import annotations

import marshal
import os
import select
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from rlhf_cli.common.children import signals_blocked
from rlhf_cli.node.sandbox import ENVIRONMENT
from rlhf_cli.reward.code.sandboxed.host import FAILED, HEADER, READY, TIMEOUT

START_SECONDS = 60.0
GRACE_SECONDS = 0.5
POLL_SECONDS = 0.05
MAX_THREADS = 256
MAX_REPORT_BYTES = 1 << 28


class SandboxFailure(Exception):
    """A sandbox did not start, or was killed from outside. The response cannot have caused either."""


class Sandbox:
    def __init__(self, process: subprocess.Popen[bytes], is_isolated: bool, idle_seconds: float):
        assert process.stdin is not None
        assert process.stdout is not None
        self._process = process
        self._jobs = process.stdin.fileno()
        self._reports = process.stdout.fileno()
        self._is_isolated = is_isolated
        self._idle_seconds = idle_seconds
        self.is_stopped = False  # it takes no more jobs
        self._idle = 0.0
        self._cpu_ticks = 0
        os.set_blocking(self._jobs, False)

    def wait_until_ready(self) -> None:
        """Raises SandboxFailure. No job is sent before, since only now does the sandbox end with this thread."""
        if not _is_ready(self._reports, select.POLLIN, START_SECONDS):
            raise SandboxFailure(f"no sign of life within {START_SECONDS:g} s")
        if os.read(self._reports, HEADER.size) != HEADER.pack(READY, 0):
            end(self._process)
            assert self._process.stderr is not None
            lines = self._process.stderr.read().decode("utf-8", "replace").strip().splitlines()
            raise SandboxFailure(lines[-1] if lines else f"exit code {self._process.returncode}")

    def send(self, job: Any) -> None:
        data = memoryview(marshal.dumps(marshal.dumps(job)))  # as bytes, which are read in one piece
        with suppress(_Stopped, BrokenPipeError):  # `receive` finds out why
            while data:
                self._wait(self._jobs, select.POLLOUT)
                data = data[os.write(self._jobs, data) :]

    def receive(self) -> tuple[int, bytes]:
        """The next status and its data. Raises SandboxFailure if bubblewrap was killed."""
        try:
            status, size = HEADER.unpack(self._read(HEADER.size))
            data = self._read(min(size, MAX_REPORT_BYTES))
        except _Stopped as stopped:
            self.is_stopped = True
            return stopped.status, b""
        self._idle = 0.0
        return status, data

    def _read(self, size: int) -> bytes:
        data = bytearray()
        while len(data) < size:
            self._wait(self._reports, select.POLLIN)
            chunk = os.read(self._reports, min(size - len(data), 1 << 20))
            if not chunk:
                # Nothing inside can signal bubblewrap, which turns a signal inside into a positive exit code.
                if self._is_isolated and self._process.wait() < 0:
                    raise SandboxFailure(f"killed by signal {-self._process.returncode}")
                raise _Stopped(FAILED)
            data += chunk
        return bytes(data)

    def _wait(self, descriptor: int, event: int) -> None:
        """The kernel limits CPU time. This limits sleep, but not the time spent waiting for a core of a busy node."""
        while not _is_ready(descriptor, event, POLL_SECONDS):
            states = [fields for pid in _family(self._process.pid) if (fields := _state(pid))]
            cpu_ticks = sum(int(fields[11]) + int(fields[12]) for fields in states)
            if cpu_ticks == self._cpu_ticks and not any(fields[0] in ("R", "D") for fields in states):
                self._idle += POLL_SECONDS
            self._cpu_ticks = cpu_ticks
            if self._idle > self._idle_seconds:
                raise _Stopped(TIMEOUT)
            if any(int(fields[17]) > MAX_THREADS for fields in states):
                raise _Stopped(FAILED)


class _Stopped(Exception):
    def __init__(self, status: int):
        self.status = status


@contextmanager
def start_sandbox(command: list[str], is_isolated: bool, idle_seconds: float) -> Iterator[Sandbox]:
    """Raises SandboxFailure. The kernel ends the sandbox with the thread that calls this."""
    with nullcontext("/") if is_isolated else TemporaryDirectory(ignore_cleanup_errors=True) as directory:
        pipe = subprocess.PIPE
        try:
            with signals_blocked():
                process = subprocess.Popen(
                    command, env=ENVIRONMENT, cwd=directory, stdin=pipe, stdout=pipe, stderr=pipe
                )
        except OSError as error:
            raise SandboxFailure(str(error)) from error
        with process:
            try:
                sandbox = Sandbox(process, is_isolated, idle_seconds)
                sandbox.wait_until_ready()
                yield sandbox
            finally:
                end(process)


def end(process: subprocess.Popen[bytes]) -> None:
    """Kill what runs in bubblewrap first, so that bubblewrap sees its end.

    An orphan would stay a zombie in a container whose first process ignores them, and a long training leaves many.
    """
    if process.poll() is not None:
        return
    children = _children(process.pid)
    for child in children:
        with suppress(OSError):  # it has just ended
            os.kill(child, signal.SIGKILL)
    assert process.stdin is not None
    process.stdin.close()
    deadline = time.monotonic() + GRACE_SECONDS * (10 if children else 1)
    while process.poll() is None and time.monotonic() < deadline:
        time.sleep(0.001)
    process.kill()
    process.wait()


def _is_ready(descriptor: int, event: int, seconds: float) -> bool:
    poll = select.poll()
    poll.register(descriptor, event)
    return bool(poll.poll(seconds * 1000))


def _children(pid: int) -> list[int]:
    try:
        return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]
    except OSError:  # it has just ended
        return []


def _family(pid: int) -> list[int]:
    return [pid, *(member for child in _children(pid) for member in _family(child))]


def _state(pid: int) -> list[str]:
    """The fields of proc_pid_stat(5) from the third on: state at 0, CPU ticks at 11 and 12, threads at 17."""
    try:
        return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].decode().split()
    except OSError:
        return []
