"""The agent of a node, `python -m rlhf_cli.launch.agent`: finds the other nodes, starts, watches and ends its ranks.

The launcher sends it one NodeJob on standard input, and later perhaps the number of a stop signal. When standard input
ends, because the launcher is gone or wants an end at once, the ranks are killed. Standard output belongs to rank 0's
messages to the user. How the ranks end is recorded in the run directory, which all nodes share
(distributed/process.py).
"""

from __future__ import annotations

import contextlib
import ctypes
import json
import math
import os
import secrets
import select
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, NamedTuple

from rlhf_cli.common.children import STOP_SIGNALS
from rlhf_cli.common.files import memory_file, write_text
from rlhf_cli.common.messages import tell
from rlhf_cli.distributed import process
from rlhf_cli.distributed.process import FailureReport, ProcessExit
from rlhf_cli.errors import EXIT_BAD_REQUEST, EXIT_DONE, EXIT_FAILED, ConfigError, Problem, RlhfError, RunFailed
from rlhf_cli.launch.layout import threads_per_rank
from rlhf_cli.launch.signals import reported_signal
from rlhf_cli.models.memory.pinned import with_exact_sizes
from rlhf_cli.node.gpus import visible_gpus
from rlhf_cli.store.manifest import has_result

POLL_SECONDS = 0.1
# After a failure the other ranks get this long for reports of their own; some hang in a collective that never ends.
GRACE_SECONDS = 3.0
# How long after that another node may take to end its ranks, before it counts as lost.
LOST_SECONDS = 30.0
# Turns that a thread of GNU OpenMP waits for the others before it sleeps. Its default of 300,000 is somewhat faster on
# idle cores, but several times slower if another program uses them (docs/topics/speed.md).
SPIN_COUNT = "10000"
MAX_RESTARTS = 60  # a safeguard: the ranks give up earlier (training/run/out_of_memory.py)
SETTLE_SECONDS = 0.5  # from reading the nodes' files to answering them, on a slow file system


class NodeJob(NamedTuple):
    """What the launcher sends to the agent of a node.

    module: each rank runs `python -m module RUN_DIR/config.yaml`; ranks: on every node; node: the rank of this one, -1
    where Slurm sets it; join_seconds: for all nodes to appear; master_addr, master_port: of rank 0, "" and 0 where the
    nodes are to find them; host: the name by which the others know this node, "" for its own; env: to be added to the
    agent's; num_restarts: how often the agent has started its ranks again.
    """

    run_dir: str
    module: str
    ranks: list[int]
    node: int
    join_seconds: float
    master_addr: str = ""
    master_port: int = 0
    host: str = ""
    env: dict[str, str] = {}
    num_restarts: int = 0

    @property
    def first_rank(self) -> int:
        return sum(self.ranks[: self.node])

    @property
    def rendezvous_dir(self) -> Path:
        """Each restart has its own, since a slower node may still be reading the previous one."""
        return Path(self.run_dir) / (f".nodes_{self.num_restarts}" if self.num_restarts else ".nodes")


class NodeMissing(RlhfError):
    """Some node did not appear. None of the others counts on this one."""


class StopInput:
    """Stop requests of the launcher and of Slurm.

    stop_signal: of a request that is still to be passed on to the ranks, or 0; closed: whether standard input has
    ended.
    """

    def __init__(self) -> None:
        self.stop_signal = 0
        self.closed = False
        for signum in STOP_SIGNALS:
            signal.signal(signum, self._stop)
        signal.signal(signal.SIGINT, lambda signum, frame: None)  # the launcher's to handle

    def _stop(self, signum: int, frame: object) -> None:
        self.stop_signal = reported_signal(signum)

    def wait(self) -> bool:
        """Sleep for POLL_SECONDS, or until something comes. Returns whether this node is to stop."""
        if select.select([0], [], [], POLL_SECONDS)[0]:
            received = os.read(0, 100)
            self.closed = not received
            self.stop_signal = int(received or 0) or self.stop_signal
        return self.closed or self.stop_signal > 0


def main() -> int:
    """Run the ranks of this node to their end. Returns 0 when the run directory says how they ended, else a code."""
    stop = StopInput()
    with open(0, "rb", buffering=0, closefd=False) as launcher:
        job = NodeJob(**json.loads(launcher.readline()))
    os.environ.update(job.env)
    node = int(os.environ["SLURM_NODEID"]) if job.node < 0 else job.node
    job = job._replace(node=node, host=job.host or socket.gethostname())
    try:
        while (reason := start_once(job, stop)) and job.num_restarts < MAX_RESTARTS:
            job = job._replace(num_restarts=job.num_restarts + 1)
            if node == 0:
                with contextlib.suppress(OSError):  # a closed terminal
                    os.write(1, f"\n{reason.message}; restarting from the last checkpoint, if any\n".encode())
    except (NodeMissing, OSError) as error:  # OSError: a full disk
        tell(f"{job.host}: {error}")  # the launcher shows our last words
        return EXIT_BAD_REQUEST if isinstance(error, NodeMissing) else EXIT_FAILED
    except RlhfError as error:
        report(job, "user", str(error), error.exit_code)
    finally:
        with contextlib.suppress(OSError):
            mark_finished(job)
    return EXIT_DONE


def start_once(job: NodeJob, stop: StopInput) -> FailureReport | None:
    """Join the other nodes and run the ranks. Returns the report that asks for a restart, the same on every node."""
    run_dir = Path(job.run_dir)
    if len(job.ranks) > 1:
        rendezvous = join(job, stop.wait)
    else:
        rendezvous = single_node_environment()
        _clear_failed_start(job)
    if rendezvous is None:
        if stop.stop_signal and job.node == 0:  # Slurm's signal: the launcher has to know
            process.request_stop(run_dir, stop.stop_signal)
        return None
    run_ranks(job, rendezvous, stop)
    if stop.closed or stop.stop_signal or has_result(run_dir):
        return None
    return process.requested_restart(run_dir)


def _clear_failed_start(job: NodeJob) -> None:
    """Node 0 calls it once all nodes have read the records, and before any starts its ranks."""
    if job.num_restarts:
        process.clear_records(Path(job.run_dir))


def report(job: NodeJob, kind: process.FailureKind, message: str, exit_code: int) -> None:
    """Write a failure report in the name of this node's first rank."""
    failure = FailureReport(time.time(), job.first_rank, job.host, kind, message, "", exit_code)
    process.write_record(Path(job.run_dir), failure)


def single_node_environment() -> dict[str, str]:
    """How the ranks of a single node find each other; nothing of them can be reached from other machines.

    They meet through a file in memory: it has locks, which a TMPDIR on Lustre or NFS may lack, and it is gone with this
    process, however that ends.
    """
    unused = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0"}  # DeepSpeed wants to see them; nothing connects there
    return unused | {
        process.STORE_VARIABLE: f"/proc/{os.getpid()}/fd/{memory_file('ranks')}",
        "GLOO_SOCKET_IFNAME": "lo",
        "NCCL_SOCKET_IFNAME": "lo",
    }


def rank_environment(job: NodeJob, rendezvous: dict[str, str]) -> dict[str, str]:
    """What all ranks of this node find in their environment. rendezvous: how they find the others.

    Raises ConfigError when there are too few GPUs.
    """
    count, gpus = job.ranks[job.node], visible_gpus()
    if 0 < gpus < count:
        message = f"{count} ranks on {job.host} need as many GPUs, {gpus} are visible there"
        raise ConfigError([Problem("launch.num_processes", message)])
    env = dict(os.environ)
    env.pop(process.STORE_VARIABLE, None)  # a rank may have started this run
    env |= {**rendezvous, "WORLD_SIZE": str(sum(job.ranks)), "LOCAL_WORLD_SIZE": str(count)}
    if gpus:
        if not any(name.endswith("ALLOC_CONF") for name in env):
            # Without it, a few small tensors pin large freed segments, and vLLM cannot use that memory.
            env["PYTORCH_CUDA_ALLOC_CONF"] = "expandable_segments:True"
        env = with_exact_sizes(env)
    env.setdefault("OMP_NUM_THREADS", str(threads_per_rank(max(1, count))))
    if "OMP_WAIT_POLICY" not in env:
        env.setdefault("GOMP_SPINCOUNT", SPIN_COUNT)
    return env


def start_ranks(job: NodeJob, rendezvous: dict[str, str]) -> dict[int, subprocess.Popen[bytes]]:
    """Start this node's ranks; their processes by rank."""
    env = rank_environment(job, rendezvous)
    prctl, agent, ranks = ctypes.CDLL(None).prctl, os.getpid(), {}

    def in_rank() -> None:
        prctl(process.PR_SET_PDEATHSIG, int(signal.SIGKILL))
        if os.getppid() != agent:  # it died before the line above
            os._exit(EXIT_FAILED)
        for signum in STOP_SIGNALS:  # Slurm sends them to every process; until the rank has a handler
            signal.signal(signum, signal.SIG_IGN)

    for local_rank in range(job.ranks[job.node]):
        rank = job.first_rank + local_rank
        ranks[rank] = subprocess.Popen(
            [sys.executable, "-m", job.module, f"{job.run_dir}/config.yaml"],
            env={**env, "RANK": str(rank), "LOCAL_RANK": str(local_rank)},
            stdin=subprocess.DEVNULL if rank else 1,  # rank 0 writes there, see distributed/process.py
            stdout=2,
            start_new_session=True,
            preexec_fn=in_rank,
        )
    return ranks


def run_ranks(job: NodeJob, rendezvous: dict[str, str], stop: StopInput) -> None:
    """Start this node's ranks and watch them until the ranks of all nodes have ended, recording how.

    When a rank fails on any node, the others get GRACE_SECONDS for their own reports, then they are killed.
    """
    run_dir = Path(job.run_dir)
    running = start_ranks(job, rendezvous)
    exits: list[ProcessExit] = []  # not recorded yet: successful ones matter only beside a failure
    kill_at, killed = math.inf, False
    try:
        while running or unfinished_nodes(job):
            stop.wait()
            if stop.closed:
                break
            for rank in [rank for rank, child in running.items() if child.poll() is not None]:
                child = running.pop(rank)
                kill([child])  # what it has left behind
                if not killed:
                    exits.append(ProcessExit(time.time(), rank, job.host, child.returncode))
            if any(ended.exit_code for ended in exits) or process.has_failed(run_dir):
                kill_at = min(kill_at, time.monotonic() + GRACE_SECONDS)
                while exits:
                    process.write_record(run_dir, exits.pop())
            elif stop.stop_signal:
                with contextlib.suppress(OSError):  # a full disk; the next turn tries again
                    process.request_stop(run_dir, stop.stop_signal)
                    stop.stop_signal = 0
            if time.monotonic() > kill_at:
                kill(running.values())
                killed = True
            if not running:
                mark_finished(job)
            if time.monotonic() > kill_at + LOST_SECONDS:
                for node in unfinished_nodes(job):
                    host = _read_nodes(job.rendezvous_dir).get(node, {}).get("host", f"node {node}")
                    process.write_record(run_dir, ProcessExit(time.time(), None, host, EXIT_DONE))
                break
    finally:
        kill(running.values())
    if stop.closed and process.requested_stop(run_dir):  # told to whoever runs the same command on another node
        report(job, "interrupted", "terminated without saving", EXIT_FAILED)
    elif stop.closed:
        process.write_record(run_dir, ProcessExit(time.time(), None, job.host, -signal.SIGKILL))


def kill(ranks: Iterable[subprocess.Popen[bytes]]) -> None:
    """End ranks with all that they have started, now."""
    for child in ranks:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(child.pid, signal.SIGKILL)


# --- several nodes
#
# They find each other, and each knows when all have finished, through files in RUN_DIR/.nodes. Each node writes N.json
# with a token that is new at every start. When node 0 has seen all of them, it answers in 0.json with these tokens and
# the address of rank 0; so nobody takes what an earlier start has left for an answer. A node on which nothing runs any
# more writes N.done.


def join(job: NodeJob, stopped: Callable[[], bool]) -> dict[str, str] | None:
    """Wait for the other nodes. Returns the environment in which this node's ranks find rank 0.

    stopped: sleeps for a moment, then tells whether this node is to stop. None is returned when it is and no other node
    counts on it yet; a new start of it then takes its place.
    Raises NodeMissing after job.join_seconds, and RunFailed when the nodes cannot work together.
    """
    folder, token = job.rendezvous_dir, secrets.token_hex(8)
    folder.mkdir(parents=True, exist_ok=True)
    for old in folder.glob("[!.]*" if job.node == 0 else f"{job.node}.done"):  # a hidden file is being written
        old.unlink(missing_ok=True)
    own_file = folder / f"{job.node}.json"
    deadline = time.monotonic() + job.join_seconds
    while True:
        written = _read_nodes(folder)
        others = [written.get(node) for node in range(1, len(job.ranks))]
        if job.node == 0 and all(others):
            _clear_failed_start(job)
            return _answer(job, [other for other in others if other])
        if job.node and token in written.get(0, {}).get("tokens", ()):
            return _rank_environment(written[0]["address"], written[0]["port"], address_towards(written[0]["address"]))
        if job.node and written.get(job.node, {}).get("token") != token:  # not written yet, or cleared by node 0
            write_text(own_file, json.dumps({"token": token, "host": job.host, "ranks": job.ranks[job.node]}))
        too_late = time.monotonic() > deadline
        if not stopped() and not too_late:
            continue
        own_file.unlink(missing_ok=True)
        time.sleep(SETTLE_SECONDS)  # for node 0, which may have read the file just now
        if token in _read_nodes(folder).get(0, {}).get("tokens", ()):
            continue
        if not too_late:
            return None
        missing = 0 if job.node else 1 + others.index(None)
        who = f"node {missing} (of 0 to {len(job.ranks) - 1})"
        advice = "The run directory must be on a shared file system, under the same path on all nodes"
        raise NodeMissing(f"{who} did not register in {folder} within {job.join_seconds:g} s. {advice}")


def mark_finished(job: NodeJob) -> None:
    """Tell the other nodes that nothing of the job runs on this one any more."""
    if len(job.ranks) > 1:
        (job.rendezvous_dir / f"{job.node}.done").touch()


def unfinished_nodes(job: NodeJob) -> list[int]:
    """The other nodes on which something of the job may still run."""
    finished = {path.stem for path in job.rendezvous_dir.glob("*.done")}
    return [node for node in range(len(job.ranks)) if node != job.node and str(node) not in finished]


def _read_nodes(folder: Path) -> dict[int, dict[str, Any]]:
    """What each node has written. Listing the directory makes a network file system look again."""
    written = {}
    for path in folder.glob("*.json"):
        with contextlib.suppress(FileNotFoundError):  # cleared by node 0 since
            written[int(path.stem)] = json.loads(path.read_text(encoding="utf-8"))
    return written


def _answer(job: NodeJob, others: list[dict[str, Any]]) -> dict[str, str]:
    """Tell the other nodes where rank 0 is. Returns the environment for the ranks of node 0."""
    hosts = [other["host"] for other in others]
    # Names of a hostfile may be known to ssh alone; then at least the way back to the launcher is known.
    ssh_client = os.environ.get("SSH_CONNECTION", "").partition(" ")[0]
    names = (job.master_addr, job.host, *hosts, socket.gethostname(), ssh_client)
    own = next(filter(None, map(address_towards, names)), "")
    if not own and set(hosts) == {job.host}:
        own = "127.0.0.1"
    address = job.master_addr if job.master_addr and address_towards(job.master_addr) else own
    port = job.master_port or _free_port()
    tokens = [other["token"] for other in others]
    answer = {"tokens": tokens, "host": job.host, "address": address, "port": port}
    write_text(job.rendezvous_dir / "0.json", json.dumps(answer))
    if not own:
        raise RunFailed(f"{job.host} has no address that other nodes can reach; set launch.master_addr")
    for other, count in zip(others, job.ranks[1:], strict=True):
        if other["ranks"] != count:
            wrong = f"{job.host} expects {count} ranks on {other['host']}, which has {other['ranks']}"
            raise RunFailed(f"{wrong}; set launch.num_processes")
    return _rank_environment(address, port, own)


def _rank_environment(address: str, port: int, own: str) -> dict[str, str]:
    """own: this node's address towards the others. gloo would take the one that /etc/hosts has for our own name, which
    on Debian is 127.0.1.1."""
    import psutil

    env = {"MASTER_ADDR": address, "MASTER_PORT": str(port)}
    for interface, addresses in psutil.net_if_addrs().items():
        if own in [entry.address for entry in addresses]:
            env["GLOO_SOCKET_IFNAME"] = os.environ.get("GLOO_SOCKET_IFNAME", interface)
    return env


def _free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("", 0))
        return int(probe.getsockname()[1])


def address_towards(host: str) -> str:
    """Our own address on the way to a host; "" when there is no way, or when it is this machine's loopback."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe, contextlib.suppress(OSError):
        probe.connect((host or "localhost", 9))  # chooses a route and sends nothing
        own = str(probe.getsockname()[0])
        return "" if own.startswith("127.") else own
    return ""


if __name__ == "__main__":
    sys.exit(main())
