"""Jobs of fake ranks (no torch in them) under a real launcher: output, failures, stops, orphans."""

from __future__ import annotations

import contextlib
import fcntl
import os
import pty
import re
import signal
import struct
import termios
import time
from concurrent.futures import ThreadPoolExecutor
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import psutil
import pytest

from rlhf_cli.distributed.process import FailureReport, rank_log, read_failures, request_stop, write_record
from rlhf_cli.errors import RunFailed
from rlhf_cli.launch.agent import GRACE_SECONDS, MAX_RESTARTS, NodeJob, NodeMissing, join
from rlhf_cli.launch.launcher import SAME_SIGNAL_SECONDS, _catch_signals
from rlhf_cli.store.manifest import read_manifest
from tests.support.launch_case import Job, all_gone, until

pytestmark = pytest.mark.distributed

TWO = {"num_processes": 2}
STOPPING = "\nstopping: saving progress; interrupt again to quit immediately\n"
AT_ONCE = 20.0  # seconds; two such waits are still shorter than the 60 s that the fake ranks' children sleep


def test_only_our_messages_reach_the_terminal(tmp_path: Path) -> None:
    # What an earlier start left: a stop request and a report to be forgotten, and a log to be kept.
    request_stop(tmp_path, signal.SIGTERM)
    write_record(tmp_path, FailureReport(1.0, 0, "host", "interrupted", "stopped", "", 0))
    rank_log(tmp_path, 0).write_text("earlier\n")
    job = Job(tmp_path, {"do": "talk"}, TWO | {"master_port": 29511})
    assert job.wait() == 0
    note = "launch.master_port is ignored: the ranks of a single node need no port\n"
    assert job.output == note + "hello from rank 0 tty=False\n"
    assert job.log(0).startswith("earlier\n")
    for rank in (0, 1):
        header, *lines = job.log(rank).removeprefix("earlier\n").splitlines()
        assert header.startswith("===== ")
        assert f"rank {rank} of 2" in header
        assert lines == ["chatter on stdout", "chatter from a child", f"hello from rank {rank} tty=False"]


CAUSES = {
    "launch_worker": r"rank 1 failed: ValueError: the sum is odd\n  File .*worker\.py.*\nfull log: LOG/rank_1.log",
    "none": r"rank \d ended with .* last output:\n.*No module named tests\.support\.none.*\nfull log: LOG/launcher.log",
}


@pytest.mark.parametrize("module", CAUSES)
def test_the_cause_of_a_failure_is_shown_once(tmp_path: Path, module: str) -> None:
    job = Job(tmp_path, {"do": "crash", "rank": 1}, TWO | {"module": f"tests.support.{module}"})
    assert job.wait() == 1
    expected = f"error: {CAUSES[module]}\n".replace("LOG", f"{tmp_path}/logs")
    assert re.fullmatch(expected, job.output, re.DOTALL), job.output
    assert "Connection closed" not in job.output, "what the other rank says"


@pytest.mark.parametrize(
    ("killed", "said"),
    [
        ("rank", "rank 1 was killed by SIGKILL: probably out of memory"),
        ("agent", "the launcher was killed by SIGKILL\n"),
        ("launcher", ""),
    ],
)
def test_a_kill_ends_the_job_within_seconds_and_leaves_no_orphan(tmp_path: Path, killed: str, said: str) -> None:
    job = Job(tmp_path, {"do": "fork"}, TWO)
    job.wait_for_files("pid_child_0", "pid_child_1", "in_loop_0", "in_loop_1")
    processes = job.processes()
    assert len(processes) == 5, "agent, two ranks, a child of each"
    os.kill({"rank": job.pid(1), "agent": processes[0].pid, "launcher": job.launcher.pid}[killed], signal.SIGKILL)
    assert job.wait(AT_ONCE) == (-signal.SIGKILL if killed == "launcher" else 1)
    assert job.output.startswith(f"error: {said}" if said else "")
    until(lambda: all_gone(processes), AT_ONCE)


def test_ranks_meet_out_of_reach_and_one_that_gives_no_answer_ends_them(tmp_path: Path) -> None:
    """c10d's own store listens on every interface, and torch elastic unpickles what it finds there. The group is made
    without a timeout, as DeepSpeed's are."""
    job = Job(tmp_path, {"do": "fall silent", "rank": 1}, TWO | {"timeout": 3})
    job.wait_for_files("joined_0", "joined_1")
    try:
        found = [
            ip_address(connection.laddr.ip)
            for process in [psutil.Process(job.launcher.pid), *job.processes()]
            for connection in process.net_connections()
            if connection.status == psutil.CONN_LISTEN
        ]
    finally:
        (tmp_path / "inspected").touch()
    assert found, "gloo's ranks listen for each other"
    assert all(address.is_loopback for address in found), found
    # Also where the name of the machine stands for an address of the network.
    assert "GLOO_SOCKET_IFNAME: lo\n" in (tmp_path / "env_0").read_text()
    assert job.wait() == 1
    assert job.output.startswith("error: rank 1 did not respond for 3 s (launch.timeout), while others waited\n")
    assert not psutil.pid_exists(job.pid(1))


@pytest.mark.parametrize("num_nodes", [1, 2])
@pytest.mark.exhaustive_cases("2")
def test_all_ranks_start_again_when_one_asks_for_it(tmp_path, num_nodes):
    nodes = [{"num_processes": 1, "nodes": 2, "node_rank": node} for node in range(2)] if num_nodes == 2 else [TWO]
    jobs = [Job(tmp_path, {"do": "restart", "rank": 1, "times": 1}, launch) for launch in nodes]
    assert [job.wait() for job in jobs] == [0] * num_nodes
    assert [(tmp_path / f"starts_{rank}").read_text() for rank in (0, 1)] == ["xx", "xx"]
    assert jobs[0].output.count("no memory") == 1


@pytest.mark.parametrize(("fault", "num_nodes"), [("restart", 2), ("crash", 1), ("kill", 1)])
@pytest.mark.exhaustive_cases("kill-1")
def test_a_failure_after_completion_neither_fails_nor_restarts_the_run(tmp_path, fault, num_nodes):
    nodes = [{"num_processes": 1, "nodes": 2, "node_rank": node} for node in range(2)] if num_nodes == 2 else [TWO]
    jobs = [Job(tmp_path, {"do": fault, "rank": 1, "times": 1, "completes": True}, launch) for launch in nodes]
    assert [job.wait() for job in jobs] == [0] * num_nodes
    assert jobs[0].log(1).count("rank 1 of 2") == 1, "it was started once"
    assert "a warning about the result" in jobs[0].output
    assert not any("error:" in job.output for job in jobs)
    manifest = read_manifest(tmp_path)
    assert manifest["status"] == "complete"
    assert "write_failed" in [alarm["name"] for alarm in manifest["alarms"]]
    assert not list(tmp_path.glob("checkpoints/*"))


def test_a_node_that_finds_no_others_fails_although_an_earlier_start_was_complete(tmp_path):
    (tmp_path / "manifest.json").write_text('{"status": "complete"}')
    assert Job(tmp_path, {"do": "talk"}, {"num_processes": 1, "nodes": 2, "node_rank": 1, "timeout": 1}).wait() == 1


def test_restarts_are_bounded(tmp_path):
    job = Job(tmp_path, {"do": "restart", "times": 99}, {"num_processes": 1})
    assert job.wait() == 1
    assert len((tmp_path / "starts_0").read_text()) == MAX_RESTARTS + 1


def test_a_stop_saves_and_ends_every_rank_and_a_stray_machine_none(tmp_path: Path) -> None:
    job = Job(tmp_path, {"do": "train"}, TWO)
    job.wait_for_files("in_loop_0", "in_loop_1")
    processes = job.processes()
    stray = Job(tmp_path, {"do": "train"}, {"num_processes": 1, "nodes": 2, "node_rank": 1, "timeout": 0.5})
    assert stray.wait() == 1
    assert "node 0 (of 0 to 1) did not register in" in stray.output
    time.sleep(0.5)
    assert job.launcher.poll() is None
    # Sent twice at nearly the same time, as timeout(1) does: one request.
    job.launcher.send_signal(signal.SIGTERM)
    time.sleep(0.02)
    job.launcher.send_signal(signal.SIGTERM)
    assert job.wait(10) == 143
    assert [(tmp_path / f"saved_{rank}").read_text() for rank in (0, 1)] == ["15", "15"]
    assert job.output in (f"{STOPPING}saved\n", f"saved\n{STOPPING}")  # two processes write these
    assert all_gone(processes)


@pytest.mark.parametrize(
    ("target", "signum"),
    [("group", signal.SIGUSR1), ("agent", signal.SIGUSR2), ("rank", signal.SIGUSR1), ("all", signal.SIGUSR2)],
)
@pytest.mark.exhaustive_cases("all-*")
def test_a_warning_signal_to_any_process_saves_and_stops(tmp_path: Path, target: str, signum: int) -> None:
    job = Job(tmp_path, {"do": "train"}, TWO, start_new_session=True)
    job.wait_for_files("in_loop_0", "in_loop_1")
    pids = [process.pid for process in job.processes()]
    targets = {"group": [-job.launcher.pid], "agent": pids[:1], "rank": [job.pid(1)], "all": [job.launcher.pid, *pids]}
    for pid in targets[target]:
        os.kill(pid, signum)
    assert job.wait(AT_ONCE) == 143
    assert [(tmp_path / f"saved_{rank}").read_text() for rank in (0, 1)] == ["15", "15"]


def test_sigterm_after_a_warning_does_not_interrupt_saving(tmp_path: Path) -> None:
    job = Job(tmp_path, {"do": "train"}, TWO)
    job.wait_for_files("in_loop_0", "in_loop_1")
    os.kill(job.pid(1), signal.SIGSTOP)  # a slow save
    for signum in (signal.SIGUSR2, signal.SIGTERM, signal.SIGUSR2):
        job.launcher.send_signal(signum)
        time.sleep(1.5 * SAME_SIGNAL_SECONDS)
    os.kill(job.pid(1), signal.SIGCONT)
    assert job.wait(AT_ONCE) == 143
    assert (tmp_path / "saved_1").exists()


def test_a_second_signal_ends_the_job_at_once(tmp_path: Path) -> None:
    job = Job(tmp_path, {"do": "fork"}, TWO)
    job.wait_for_files("pid_child_0", "pid_child_1", "in_loop_0", "in_loop_1")
    os.kill(job.pid(1), signal.SIGSTOP)  # a rank that cannot look at the stop request
    processes = job.processes()
    job.launcher.send_signal(signal.SIGINT)
    until(lambda: STOPPING in job.output)
    time.sleep(SAME_SIGNAL_SECONDS)
    job.launcher.send_signal(signal.SIGINT)
    assert job.wait(GRACE_SECONDS) == 130  # without the grace period that ranks get after a failure
    until(lambda: all_gone(processes), AT_ONCE)


def test_a_stop_before_there_is_anything_to_save(tmp_path: Path) -> None:
    """One rank is in its loop already, perhaps in a collective that the other will never join."""
    job = Job(tmp_path, {"do": "wait before the loop", "rank": 1, "deaf": 0}, TWO)
    job.wait_for_files("in_loop_0", "waiting_1")
    job.launcher.send_signal(signal.SIGTERM)
    assert job.wait(10) == 143
    assert job.output == STOPPING
    assert [(report.rank, report.kind) for report in read_failures(tmp_path)] == [(1, "interrupted")]


def test_nodes_find_each_other(tmp_path: Path) -> None:
    """Threads stand for the agents of three nodes."""

    def start(node: int, ranks: tuple[int, ...] = (2, 1, 1), seconds: float = 10.0, stop: bool = False) -> Any:
        job = NodeJob(str(tmp_path), "module", list(ranks), node, seconds, host="here")
        return pool.submit(join, job, lambda: bool(time.sleep(0.01)) or stop)

    with ThreadPoolExecutor() as pool:
        old, *others = [future.result() for future in [start(node) for node in range(3)]]
        assert old["MASTER_ADDR"] == "127.0.0.1"
        assert [env["MASTER_PORT"] for env in others] == [old["MASTER_PORT"]] * 2
        early = start(2)
        time.sleep(0.1)
        assert not early.done(), "the answer of an earlier start is none"
        new = start(0), start(1), early
        ports = {future.result()["MASTER_PORT"] for future in new}
        assert len(ports) == 1
        assert ports != {old["MASTER_PORT"]}
        first = start(0)
        assert start(1, stop=True).result() is None
        last = start(2)
        time.sleep(0.1)
        assert not first.done(), "a node that has stopped is not counted on"
        assert len({future.result()["MASTER_PORT"] for future in (first, start(1), last)}) == 1
        with pytest.raises(NodeMissing, match=r"node 1 \(of 0 to 2\) did not register in .*nodes within 0.1 s"):
            start(0, seconds=0.1).result()
        joined = start(1, ranks=(2, 3, 1)), start(2)
        with pytest.raises(RunFailed, match="here expects 1 ranks on here, which has 3"):
            start(0).result()
        assert [future.result()["MASTER_ADDR"] for future in joined] == ["127.0.0.1"] * 2, "the report ends them"


def terminal_job(tmp_path: Path, action: str, columns: int) -> tuple[Job, int]:
    """A job of one rank whose launcher leads a session with a terminal of its own; also the other end of that."""
    master, slave = pty.openpty()
    fcntl.ioctl(slave, termios.TIOCSWINSZ, struct.pack("HHHH", 24, columns, 0, 0))

    def own_the_terminal() -> None:
        fcntl.ioctl(slave, termios.TIOCSCTTY, 0)
        signal.signal(signal.SIGHUP, signal.SIG_DFL)  # ignored, and so inherited, where the tests run under nohup

    streams = dict.fromkeys(("stdin", "stdout", "stderr"), slave)
    env = {"TERM": "xterm", "NO_COLOR": "1", "COLUMNS": ""}
    popen: Any = {"start_new_session": True, "preexec_fn": own_the_terminal, "env": env, **streams}
    job = Job(tmp_path, {"do": action}, {"num_processes": 1}, **popen)
    os.close(slave)
    return job, master


def read_all(master: int) -> str:
    """What the terminal showed, until nobody holds its other end."""
    shown = b""
    with contextlib.suppress(OSError):  # EIO: the last holder is gone
        while part := os.read(master, 65536):
            shown += part
    return shown.decode()


def test_rank_0_draws_a_bar_on_the_terminal(tmp_path: Path) -> None:
    job, master = terminal_job(tmp_path, "progress", columns=101)
    shown = read_all(master)
    assert job.wait() == 0
    assert "3/3" in shown
    # The log keeps the messages and the last state of the bar, without control codes.
    *lines, last = [line for line in job.log(0).splitlines()[1:] if line]
    assert lines == ["width=101", "message 0", "message 1", "message 2"]
    assert re.match("sft ━+ 3/3 ", last)


@pytest.mark.parametrize("closed", [False, True], ids=["Ctrl-C", "closed"])
def test_what_a_terminal_does_to_its_programs_stops_and_saves(tmp_path: Path, closed: bool) -> None:
    job, master = terminal_job(tmp_path, "train", columns=80)
    job.wait_for_files("in_loop_0")
    if closed:
        os.close(master)  # SIGHUP to the launcher; the rank and the launcher can no longer write
        assert job.wait(10) == 129
        assert re.search(r"the terminal is gone .*\n?(.*\n)*saved\n|saved\nthe terminal is gone", job.log(0))
        assert "not shown" in (tmp_path / "logs" / "launcher.log").read_text()
    else:
        os.write(master, b"\x03")
        assert "stopping: saving progress" in read_all(master)
        assert job.wait(10) == 130
    assert (tmp_path / "saved_0").exists()


def test_signals_are_the_callers_again_and_stay_so_outside_the_main_thread() -> None:
    handlers = lambda: [signal.getsignal(signum) for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)]
    ignored = signal.signal(signal.SIGHUP, signal.SIG_IGN)  # nohup
    before = handlers()
    try:
        with _catch_signals() as received:
            os.kill(os.getpid(), signal.SIGHUP)
            os.kill(os.getpid(), signal.SIGTERM)
            until(lambda: len(received) > 0, 1)
        assert [signum for signum, _ in received] == [signal.SIGTERM]
        assert handlers() == before
    finally:
        signal.signal(signal.SIGHUP, ignored)
    with ThreadPoolExecutor() as pool:
        pool.submit(_catch_signals().__enter__).result()  # Python would refuse a handler here
