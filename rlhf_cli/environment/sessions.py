"""The rank's side of the tool processes in worker.py."""

from __future__ import annotations

import itertools
import json
import os
import socket
import subprocess
import sys
import threading
import time
from contextlib import suppress
from multiprocessing.connection import Connection
from typing import Any, NoReturn

from rlhf_cli.common.children import signals_blocked
from rlhf_cli.common.user_code import pinned
from rlhf_cli.distributed.process import STOP_POLL_SECONDS, StopRequested, must_interrupt, tell_interruption
from rlhf_cli.errors import RunFailed
from rlhf_cli.options.schema import EnvironmentConfig, to_dict

# How long after `environment.timeout` a process is killed. It interrupts most calls itself, and keeps its state.
GRACE_SECONDS = 2.0
EXIT_SECONDS = 10.0


class ToolServer:
    """The process that forks one process per episode. It ends them all when it is closed or the rank dies."""

    def __init__(self, config: EnvironmentConfig):
        """Raises RunFailed if the user's code cannot be imported there."""
        self.timeout = config.timeout
        self._numbers = itertools.count()
        self._lock = threading.Lock()
        self._control, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        program = (
            f"import sys, runpy; sys.path = {sys.path!r}; runpy.run_module('{__package__}.worker', None, '__main__')"
        )
        with theirs, signals_blocked():
            self._process = subprocess.Popen(
                [sys.executable, "-c", program, str(theirs.fileno())],
                stdin=subprocess.PIPE,
                stdout=2,  # what tools print belongs in the log, not among the responses of `rlhf chat`
                pass_fds=[theirs.fileno()],
                env=os.environ | {"PYTHONHASHSEED": "0"},  # a result may show the order of a set
                start_new_session=True,  # it must outlive a signal to the rank's group, to clean up
            )
        assert self._process.stdin is not None
        with self._process.stdin as stream:
            sources = [[path, source.hex()] for path, source in pinned.sources.items()]
            stream.write(json.dumps([to_dict(config), sources]).encode())
        if not self._control.recv(16):
            self.close()
            raise RunFailed("environment: the tool process could not import the tools; see the log for its error")

    def fork(self, seed: int) -> tuple[int, Connection]:
        """Start a process. Returns its number and the channel to it."""
        ours, theirs = socket.socketpair()
        with theirs, self._lock:
            number = next(self._numbers)
            try:
                socket.send_fds(self._control, [json.dumps([number, seed]).encode()], [theirs.fileno()])
            except OSError as error:
                ours.close()
                raise RunFailed("environment: the tool process has exited; see the log for its error") from error
        return number, Connection(ours.detach())

    def kill(self, number: int) -> None:
        """End a process and everything that it has started."""
        with self._lock, suppress(OSError):  # a server that has exited took them along
            self._control.send(json.dumps([number, None]).encode())

    def close(self) -> None:
        with self._lock:
            self._control.close()
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(EXIT_SECONDS)
        self._process.kill()
        self._process.wait()


class Session:
    """The process of one episode. It starts with the first request, and again after it was lost."""

    def __init__(self, server: ToolServer, seed: int):
        self.server = server
        self.seed = seed
        self._process: tuple[int, Connection] | None = None

    def request(self, action: str, **arguments: Any) -> dict[str, Any]:
        """Call a method of `worker.EpisodeProcess`.

        Returns:
            Its result. For a failure, `error` holds the message, `timed_out` is set if it took too long, and `lost`
            if the process and its state are gone. `stack` tells where the code was interrupted.

        Raises:
            StopRequested: The run is stopping, and the call has not returned in time.
        """
        if must_interrupt():
            raise StopRequested
        if self._process is None:
            self._process = self.server.fork(self.seed)
        _, channel = self._process
        timeout = self.server.timeout
        try:
            channel.send_bytes(json.dumps([action, arguments], default=str).encode())
            deadline = time.monotonic() + timeout + GRACE_SECONDS
            while time.monotonic() < deadline:
                if channel.poll(STOP_POLL_SECONDS):
                    return dict(json.loads(channel.recv_bytes()))
                if must_interrupt():
                    _interrupt(channel)
            failure = {"error": f"timed out after {timeout:g} seconds", "timed_out": True}
        except EOFError, OSError:
            failure = {"error": "the tool's process exited"}
        self.close()
        return failure | {"lost": True}

    def close(self) -> None:
        if self._process is not None:
            number, channel = self._process
            self._process = None
            self.server.kill(number)
            channel.close()


def _interrupt(channel: Connection) -> NoReturn:
    """Interrupt the call that a process is in, tell where it was, and raise StopRequested."""
    with suppress(EOFError, OSError), socket.socket(fileno=os.dup(channel.fileno())) as end:
        end.shutdown(socket.SHUT_WR)
        if channel.poll(GRACE_SECONDS) and (stack := json.loads(channel.recv_bytes()).get("stack")):
            tell_interruption("the environment", stack)
    raise StopRequested
