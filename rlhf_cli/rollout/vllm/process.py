"""The process in which vLLM runs (server.py), and a rank's connection to it.

With tensor parallelism, consecutive ranks of a node form a group and share one process, which uses all of their GPUs.
The group's first rank starts it. Each rank has its own socket to it and waits there, not in a collective: a waiting
NCCL kernel would compete with vLLM for the GPU.
"""

from __future__ import annotations

import atexit
import json
import os
import select
import socket
import struct
import subprocess
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import psutil
import torch

from rlhf_cli.common.children import signals_blocked
from rlhf_cli.distributed.ranks import PHASE, VLLM, Ranks, gather_objects, launch_timeout
from rlhf_cli.errors import EXIT_FAILED, ConfigError, Problem, RlhfError, RunFailed
from rlhf_cli.models.memory.errors import FAILED_ALLOCATION, NO_ROOM_FOR_KV_CACHE
from rlhf_cli.node.compilers import why_vllm_cannot_start
from rlhf_cli.ops.fast_paths import ADVICE, CUDA_ERROR, fast_paths

SERVER = Path(__file__).with_name("server.py")
EXIT_SECONDS = 20.0
PEER_CREDENTIALS = struct.Struct("3i")  # pid, uid, gid


class VllmOutOfMemory(RlhfError):
    """vLLM lacks GPU memory. It is not a RunFailed, which stages may answer with a collective."""

    exit_code = EXIT_FAILED


class Member(NamedTuple):
    """A rank of a group. `device` is its GPU as CUDA_VISIBLE_DEVICES names it."""

    rank: int
    host: str
    pid: int
    device: str


def find_group(ranks: Ranks, size: int) -> list[Member]:
    """The `size` ranks that share this rank's vLLM. All ranks call it.

    Raises:
        ConfigError: `size` does not divide the number of ranks on some node.
    """
    members = gather_objects(Member(ranks.rank, socket.gethostname(), os.getpid(), _device_name(ranks)))
    for host, count in Counter(member.host for member in members).items():
        if count % size:
            problem = f"{size} does not divide the number of ranks on {host}, which is {count}"
            raise ConfigError(Problem("generation.vllm.tensor_parallel", problem))
    local = [member for member in members if member.host == members[ranks.rank].host]
    first = local.index(members[ranks.rank]) // size * size
    return local[first : first + size]


class VllmProcess:
    """A rank's connection to its group's vLLM. All ranks construct it together.

    Args:
        python: The interpreter of vLLM's environment.
        settings: Environment variables for the process.
    """

    def __init__(self, python: Path, ranks: Ranks, group_size: int, settings: dict[str, str]):
        group = find_group(ranks, group_size)
        self.first_rank = group[0].rank
        self._python = python
        self._has_workers = group_size > 1
        self._unread = bytearray()
        self._process: subprocess.Popen[bytes] | None = None
        self._connection, server_ends = _connect_group(group, ranks.rank)
        self.has_failed = False
        self._timeout = launch_timeout()
        self._silent_seconds = 0.0  # waited for a message since the last one
        self._connection.settimeout(self._timeout)
        if not server_ends:
            return
        descriptors = [end.fileno() for end in server_ends]
        with signals_blocked():
            self._process = subprocess.Popen(
                [python, "-I", SERVER, ",".join(map(str, descriptors)), str(os.getpid())],
                pass_fds=descriptors,
                env=_environment(python, ranks, group) | settings,
                stdin=subprocess.DEVNULL,
            )
        for end in server_ends:
            end.close()
        if self._has_workers:
            atexit.register(self.close)

    def call(self, method: str, **arguments: Any) -> None:
        """Call a method of the server and wait for it. Every rank of the group makes the same call."""
        self.send(method, **arguments)
        self.receive()

    def send(self, method: str, **arguments: Any) -> None:
        try:
            self._connection.sendall(json.dumps({method: arguments}).encode() + b"\n")
        except TimeoutError as error:
            raise self._hang() from error
        except OSError as error:
            raise self._failure() from error

    def receive(self, timeout: float | None = None) -> dict[str, Any]:
        """The server's next message, or {} if none arrives within `timeout` seconds.

        Raises:
            RunFailed: The server reported an error, died, or has been silent for `launch.timeout`.
            VllmOutOfMemory: The error that it reported is a lack of GPU memory.
        """
        while b"\n" not in self._unread:
            seconds = self._timeout if timeout is None else timeout
            if not select.select([self._connection], [], [], seconds)[0]:
                self._silent_seconds += seconds
                if self._silent_seconds >= self._timeout:
                    raise self._hang()
                return {}
            self._silent_seconds = 0.0
            try:
                received = self._connection.recv(1 << 20)
            except ConnectionResetError:  # killed before it had read everything
                received = b""
            if not received:
                raise self._failure()
            self._unread += received
        line, _, self._unread = self._unread.partition(b"\n")
        message: dict[str, Any] = json.loads(line)
        if "error" in message:
            self._raise_if_out_of_memory(message["error"])
            raise self._failure(message["error"])
        return message

    def close(self) -> None:
        """Hang up. On the group's first rank, also end the process, and return when its GPU memory is free."""
        self._connection.close()
        if self._process is None or self._process.poll() is not None:
            return
        workers = psutil.Process(self._process.pid).children(recursive=True)
        if self._has_workers:  # it exits when a rank hangs up, and then removes its shared memory
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(EXIT_SECONDS)
        self._process.kill()
        self._process.wait()
        for worker in workers:
            with suppress(psutil.NoSuchProcess):
                worker.kill()
                while worker.status() != psutil.STATUS_ZOMBIE:
                    time.sleep(0.05)

    def _raise_if_out_of_memory(self, error: str) -> None:
        cause = torch.OutOfMemoryError(error)
        if FAILED_ALLOCATION.search(error):
            setattr(cause, PHASE, VLLM)
            advice = "lower generation.vllm.memory"
        elif NO_ROOM_FOR_KV_CACHE.search(error):
            advice = "raise generation.vllm.memory or generation.vllm.tensor_parallel"
        else:
            return
        self.has_failed = True
        raise VllmOutOfMemory(
            f"vLLM failed: {error}. Its output is in logs/rank_{self.first_rank}.log. Check that no other program uses"
            f" the GPUs; otherwise {advice}"
        ) from cause

    def _hang(self) -> RunFailed:
        failure = self._failure(f"it made no progress for {self._timeout:g} seconds (launch.timeout)")
        self.close()
        return failure

    def _failure(self, error: str | None = None) -> RunFailed:
        self.has_failed = True
        if error is None:
            error = "its process ended"
            if self._process is not None:
                error += f" with exit code {self._process.wait()}"
        advice = f". {ADVICE}" if fast_paths.are_on and CUDA_ERROR.search(error) else ""
        if why := why_vllm_cannot_start(str(self._python)):
            advice = f". {why}"
        return RunFailed(
            f"vLLM failed: {error}. Its output is in logs/rank_{self.first_rank}.log. Run the same command to resume,"
            f" or add generation.engine=own{advice}"
        )


def _connect_group(group: list[Member], rank: int) -> tuple[socket.socket, list[socket.socket]]:
    """Make a socket for each rank of a group. All ranks call it.

    Returns:
        This rank's end and, on the group's first rank, the other ends of all sockets.
    """
    if len(group) == 1:
        ours, theirs = socket.socketpair()
        return ours, [theirs]
    with socket.socket(socket.AF_UNIX) as listener:
        is_first = rank == group[0].rank
        if is_first:
            listener.bind("")  # the kernel picks an unused abstract name
            listener.listen()
        ours = socket.socket(socket.AF_UNIX)
        ours.connect(gather_objects(listener.getsockname())[group[0].rank])
        ends: dict[int, socket.socket] = {}
        while is_first and len(ends) < len(group):
            end, _ = listener.accept()
            credentials = end.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, PEER_CREDENTIALS.size)
            pid = PEER_CREDENTIALS.unpack(credentials)[0]
            if any(member.pid == pid for member in group):  # any local process can connect to an abstract name
                ends[pid] = end
            else:
                end.close()
    return ours, list(ends.values())


def _environment(python: Path, ranks: Ranks, group: list[Member]) -> dict[str, str]:
    """The rank's environment without its allocator settings, which vLLM's own allocator does not support."""
    environment = {name: value for name, value in os.environ.items() if not name.endswith("ALLOC_CONF")}
    environment |= {
        # As if its environment were active: vLLM uses FlashInfer only if it finds ninja.
        "PATH": os.pathsep.join([str(python.parent), os.environ.get("PATH", os.defpath)]),
        "VLLM_ENABLE_V1_MULTIPROCESSING": "0",  # the scheduler runs in the server's process
        "VLLM_WORKER_MULTIPROC_METHOD": "spawn",  # forked workers would keep the ranks' sockets open
        "VLLM_LOGGING_LEVEL": os.environ.get("VLLM_LOGGING_LEVEL", "WARNING"),
        "VLLM_MAX_STOP_STRINGS": str(2**20),  # vLLM 0.36 rejects more than 4 by default
        "VLLM_NO_USAGE_STATS": "1",
        "HF_HUB_OFFLINE": "1",
    }
    if ranks.device.type == "cuda":
        environment["CUDA_VISIBLE_DEVICES"] = ",".join(member.device for member in group)
        environment.pop("OMP_NUM_THREADS", None)  # if it is set, idle threads spin while vLLM generates
    return environment


def _device_name(ranks: Ranks) -> str:
    if ranks.device.type != "cuda":
        return ""
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    return visible.split(",")[ranks.device.index] if visible else str(ranks.device.index)
