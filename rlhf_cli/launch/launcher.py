"""The launcher: one job from start to exit code. It starts an agent on each node, passes stop requests on to them, and
tells which rank was the cause when the job broke, from the ranks' failure reports and the exits that agents recorded.
"""

from __future__ import annotations

import contextlib
import io
import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from datetime import UTC, datetime
from enum import IntEnum
from functools import partial
from pathlib import Path
from typing import IO, NamedTuple

from rlhf_cli.common import notices
from rlhf_cli.common.children import WARNING_SIGNALS
from rlhf_cli.common.messages import tell
from rlhf_cli.distributed import process
from rlhf_cli.distributed.process import FailureReport, ProcessExit
from rlhf_cli.errors import EXIT_BAD_REQUEST, EXIT_DONE, EXIT_FAILED, ConfigError, Problem
from rlhf_cli.launch.agent import NodeJob
from rlhf_cli.launch.layout import Layout, layout, slurm_cpus, slurm_gpus
from rlhf_cli.launch.signals import handling_signals, reported_signal
from rlhf_cli.ops.fast_paths import ADVICE, CUDA_ERROR
from rlhf_cli.options.schema import LaunchConfig
from rlhf_cli.runs.manifest import notice_handler
from rlhf_cli.store.layout import CHECKPOINTS, PARTIAL_PREFIX, unnamed_checkpoints
from rlhf_cli.store.manifest import has_result

POLL_SECONDS = 0.05
# timeout(1) and wrappers that pass Ctrl-C on deliver one signal twice, within microseconds; fingers are slower.
SAME_SIGNAL_SECONDS = 0.3
# How long agents may take to end their ranks at once, and then ssh or srun to go.
END_SECONDS = 5.0
# How long the agents of other nodes may take to notice that one is lost.
AGENT_LOST_SECONDS = 10.0
# How long nodes wait for each other: where the user or a scheduler starts each, and where we start them all.
SAME_COMMAND_JOIN_SECONDS, JOIN_SECONDS = 600.0, 90.0
AGENT_COMMAND = [sys.executable, "-m", "rlhf_cli.launch.agent"]
# What belongs to this machine or session; all other variables travel to a hostfile's machines.
STAYS_HERE = re.compile(r"(SSH|SLURM|XDG_RUNTIME|XDG_SESSION|DBUS)_.*|DISPLAY|HOSTNAME|PWD|OLDPWD|SHLVL|TERM|_")
# What sbatch leaves in the environment for its own tasks, and srun would take for options of ours. A typed request
# (SLURM_GPUS=a100:16) next to our untyped --gpus-per-node is an "Invalid GRES specification".
TASK_OPTIONS = re.compile(
    r"SLURM_(GPUS|GPUS_PER_\w+|GRES|TRES_PER_TASK|NTASKS_PER_\w+|CPUS_PER_TASK|CPU_BIND\w*|GPU_BIND)"
)

LIKELY_REASON: dict[int, str] = {
    signal.SIGKILL: "probably out of memory: see `dmesg -T | grep -i oom`; on GPUs, less offloading or LoRA needs"
    " less CPU memory, and on a CPU so do smaller batches (train.micro_batch_size, reward.batch_size)",
    signal.SIGSEGV: "a crash in native code",
    signal.SIGBUS: "probably shared memory is full: see `df -h /dev/shm`",
    signal.SIGABRT: "native code aborted; see the log",
    signal.SIGILL: "native code built for another processor",
}
NCCL_TIMEOUT = "collective operation timeout"  # followed by the stacks of its threads
# What errors say that are only the consequence of another rank's silence, or of its end.
TIMEOUT_TEXT = re.compile(r"timed out|socket ?timeout|collective operation timeout", re.IGNORECASE)
PEER_LOST_TEXT = re.compile(
    rf"{TIMEOUT_TEXT.pattern}|connection (was )?(closed|reset|refused)|broken pipe|closed by (remote )?peer"
    rf"|{process.PEER_FAILED}"
    r"|remote process exited|ncclRemoteError|ncclSystemError|DistNetworkError|recvValue failed",
    re.IGNORECASE,
)
TRACEBACK_LINES = 6
LOG_LINES = 10

# The local processes that are the nodes' agents or reach them, and the nodes' names.
Agents = list[tuple[subprocess.Popen[bytes], str]]


class JobStart(NamedTuple):
    """One start of a job. time: seconds since the epoch; timeout: launch.timeout."""

    run_dir: Path
    layout: Layout
    time: float
    timeout: float


class JobResult(NamedTuple):
    """exit_code: for the shell; failure: what broke the job, ready to be shown; signals: those that were caught."""

    exit_code: int
    failure: str | None = None
    signals: tuple[int, ...] = ()


def run_job(run_dir: Path, launch: LaunchConfig | None, module: str = "rlhf_cli.launch.worker") -> JobResult:
    """Run `python -m module RUN_DIR/config.yaml` in every rank until the job is done, broken or stopped.

    launch: None for one rank. The failing rank's error is shown to the user, once.
    Exit code: 0, the failing rank's (2 for a request that is wrong, else 1), or 128 + the signal that stopped the job.
    A failure after the run is complete only warns. Where the same command runs on several nodes, all return the same.
    """
    plan = layout(launch)
    launch = launch or LaunchConfig()
    if plan.node == 0:
        process.clear_last_start(run_dir)
    log_path = process.launcher_log(run_dir, plan.node)
    log_path.parent.mkdir(parents=True, exist_ok=True)

    def show(message: str) -> None:
        try:
            tell(message)
        except OSError as error:  # a closed terminal or pipe; the job goes on
            with log_path.open("a", encoding="utf-8") as log:
                log.write(f"not shown ({error}): {message}\n")

    if plan.node:
        show(f"node {plan.node} of 0 to {len(plan.ranks) - 1}; node 0 shows the progress")
    if launch.master_port != "auto" and len(plan.ranks) == 1:
        show("launch.master_port is ignored: the ranks of a single node need no port")
    start = JobStart(run_dir, plan, time.time(), launch.timeout)
    join_seconds = min(launch.timeout, SAME_COMMAND_JOIN_SECONDS if plan.same_command else JOIN_SECONDS)
    job = NodeJob(str(run_dir), module, plan.ranks, plan.node, join_seconds, plan.master_addr, plan.master_port)
    with log_path.open("ab") as log, _catch_signals() as received:
        agents = _start_agents(plan, job, log)
        show_line = partial(print, flush=True) if plan.how == "local" else show
        reader = threading.Thread(target=_show_output, args=(agents[0][0], show_line), daemon=True)
        reader.start()
        try:
            stop_signal, lost_agents = _supervise(agents, start, received, show)
        finally:
            _end_at_once(agents)
            reader.join(END_SECONDS)
    signals = tuple(dict.fromkeys(signum for signum, _ in received))
    if lost_agents is None:
        return JobResult(128 + stop_signal, signals=signals)
    # Slurm may have sent its signal to the agents only.
    result = job_result(start, stop_signal or process.requested_stop(run_dir), lost_agents)
    # A node that never found the others may see the status of an earlier start.
    has_joined = all(ended.exit_code != EXIT_BAD_REQUEST for ended in lost_agents)
    if result.failure and has_joined and has_result(run_dir):
        if plan.node == 0:
            _report_late_failure(run_dir, result.failure, show)
        return JobResult(EXIT_DONE, signals=signals)
    if result.failure:
        show(f"error: {result.failure}")
    return result._replace(signals=signals)


def _report_late_failure(run_dir: Path, failure: str, show: Callable[[str], None]) -> None:
    """Delete a partly written checkpoint, and warn. The ranks' closing lines are lost, so their warnings are shown."""
    for path in {*(run_dir / CHECKPOINTS).glob(f"{PARTIAL_PREFIX}step_*")} - {*unnamed_checkpoints(run_dir)}:
        shutil.rmtree(path, ignore_errors=True)
    handler = notice_handler(run_dir, show)
    for notice in notices.affecting_result(handler.notices):
        show(notice.recap)
    text = f"{run_dir} is complete and its results are saved, but a later, optional step failed: {failure}"
    handler.emit(notices.Notice("write_failed", 0, text, "after completion"))


# --- agents


def _start_agents(plan: Layout, job: NodeJob, log: IO[bytes]) -> Agents:
    """Start what runs or reaches the agent of each node, and send it the job. log: for all that it prints."""
    own_env = None
    if plan.how == "slurm":  # srun is to have everything that the allocation has on a node
        own_env = {name: text for name, text in os.environ.items() if not TASK_OPTIONS.fullmatch(name)}
        commands = [(slurm_command(len(plan.ranks)), job._replace(node=-1))]
    elif plan.how == "ssh":
        env = {name: text for name, text in os.environ.items() if not STAYS_HERE.fullmatch(name)}
        commands = [
            (_ssh_command(host), job._replace(node=node, host=host.rpartition("@")[2], env=env))  # user@host
            for node, host in enumerate(plan.hosts)
        ]
    else:
        commands = [(AGENT_COMMAND, job)]
    agents: Agents = []
    header = f"{process.LOG_HEADER}{datetime.now(UTC):%Y-%m-%d %H:%M:%S} UTC"
    for argv, node_job in commands:
        log.write(f"{header}: {shlex.join(argv)}\n".encode())
        log.flush()
        stdout: IO[bytes] | int = log
        if plan.node == 0 and not agents:  # for rank 0's messages
            stdout = _terminal() if plan.how == "local" else subprocess.PIPE
        agent = subprocess.Popen(
            argv,
            env=own_env,
            stdin=subprocess.PIPE,
            stdout=stdout,
            stderr=log,
            start_new_session=True,  # so that Ctrl-C reaches only us
        )
        agents.append((agent, node_job.host or socket.gethostname()))
        _send(agent, json.dumps(node_job._asdict()))
    return agents


def slurm_command(nodes: int) -> list[str]:
    """srun with one agent on each node of the allocation, which gets all that is allocated there."""
    if not shutil.which("srun"):
        raise ConfigError([Problem("launch.launcher", "slurm needs the program srun, which is not on PATH")])
    # overlap: the shell we run in may itself be a step that holds the resources.
    argv = ["srun", f"--nodes={nodes}", f"--ntasks={nodes}", "--ntasks-per-node=1", "--overlap", "--kill-on-bad-exit=1"]
    argv.append("--export=ALL")  # after sbatch --export=NONE srun would keep our environment from the ranks
    if slurm_cpus():
        argv.append(f"--cpus-per-task={slurm_cpus()}")  # else a task gets one core
    if slurm_gpus():
        argv.append(f"--gpus-per-node={slurm_gpus()}")  # else, after sbatch --gpus-per-task=1, one GPU
    return [*argv, *AGENT_COMMAND]


def _ssh_command(host: str) -> list[str]:
    """ssh that starts an agent in the same folder. Whatever else it needs travels on its standard input, unseen."""
    if not shutil.which("ssh"):
        raise ConfigError([Problem("launch.hostfile", "needs the program ssh to reach the nodes")])
    remote = ["exec", "env", f"PYTHONPATH={os.environ.get('PYTHONPATH', '')}", *AGENT_COMMAND]
    # BatchMode: nobody could type a password. ServerAlive: a machine that is gone is noticed within a minute.
    options = ["-T", "-o", "BatchMode=yes", "-o", "ServerAliveInterval=15"]
    return ["ssh", *options, host, f"cd {shlex.quote(os.getcwd())} && {shlex.join(remote)}"]


def _supervise(
    agents: Agents, start: JobStart, received: list[tuple[int, float]], show: Callable[[str], None]
) -> tuple[int, list[ProcessExit] | None]:
    """Wait until all agents have ended. Returns the first signal that reached us, or 0, and the agents that broke; None
    when a second signal asked for an end at once.

    received: signals and their times, from `_catch_signals`.
    """
    stop_signal, lost = 0, dict[str, ProcessExit]()
    while True:
        running = [agent for agent, _ in agents if agent.poll() is None]
        if received and not stop_signal:
            stop_signal = reported_signal(received[0][0])
            for agent in running:
                _send(agent, str(stop_signal))
            show("\nstopping: saving progress; interrupt again to quit immediately")
        if _is_repeated(received):
            return stop_signal, None
        for agent, host in agents:
            if (code := agent.returncode) and host not in lost:
                if 128 < code < 128 + signal.NSIG:  # how srun reports a signal
                    code = 128 - code
                lost[host] = ProcessExit(time.time(), None, host, code)
                # For the agents of other nodes; one that found none may be in the run directory of another job.
                if code != EXIT_BAD_REQUEST:
                    with contextlib.suppress(OSError):  # a full disk
                        process.write_record(start.run_dir, lost[host])
        if lost and time.time() > min(ended.time for ended in lost.values()) + AGENT_LOST_SECONDS:
            _end_at_once(agents)  # the others have not noticed: they are still waiting for each other
        if not running:
            return stop_signal, list(lost.values())
        time.sleep(POLL_SECONDS)


def _is_repeated(received: list[tuple[int, float]]) -> bool:
    """Whether a second signal asks to quit without saving. A scheduler's warnings and its SIGTERM are one request."""
    is_by_user = any(signum == signal.SIGINT for signum, _ in received[1:])
    times = [when for signum, when in received if is_by_user or signum not in WARNING_SIGNALS]
    return any(when > times[0] + SAME_SIGNAL_SECONDS for when in times)


def _end_at_once(agents: Agents) -> None:
    """End the ranks on all nodes, now: an agent does so when its standard input ends."""
    for agent, _ in agents:
        assert agent.stdin is not None
        with contextlib.suppress(OSError):
            agent.stdin.close()
    for end in (lambda agent: None, subprocess.Popen.terminate, subprocess.Popen.kill):
        deadline = time.monotonic() + END_SECONDS
        for agent, _ in agents:
            end(agent)
            with contextlib.suppress(subprocess.TimeoutExpired):
                agent.wait(max(0.0, deadline - time.monotonic()))


def _send(agent: subprocess.Popen[bytes], line: str) -> None:
    assert agent.stdin is not None
    with contextlib.suppress(BrokenPipeError):  # it has ended; the log says why
        agent.stdin.write(line.encode() + b"\n")
        agent.stdin.flush()


@contextlib.contextmanager
def _catch_signals() -> Iterator[list[tuple[int, float]]]:
    """Collect (signal, time) while the body runs. Python allows handlers in the main thread only; elsewhere (the API
    called from a thread) signals stay with the caller."""
    received: list[tuple[int, float]] = []
    if threading.current_thread() is not threading.main_thread():
        yield received
        return
    with handling_signals(lambda signum, frame: received.append((signum, time.monotonic()))):
        yield received


def _terminal() -> int:
    """The descriptor behind our standard output, or PIPE if only Python can write there.

    The descriptor of a notebook's stream leads to the server's console, not to the cell.
    """
    sys.stdout.flush()
    if not (isinstance(sys.stdout, io.TextIOWrapper) or sys.stdout.isatty()):
        return subprocess.PIPE
    try:
        return sys.stdout.fileno()
    except OSError:  # io.UnsupportedOperation
        return 1


def _show_output(agent: subprocess.Popen[bytes], show: Callable[[str], None]) -> None:
    """Rank 0's messages from another node or for a notebook, or nothing where it writes to our terminal itself."""
    for line in agent.stdout or ():
        show(line.decode("utf-8", errors="replace").rstrip("\n"))


# --- the cause of a failure


class Evidence(IntEnum):
    """Kinds of failures, the most likely cause of all others first."""

    KILLED = 0  # by a signal that only the kernel or native code sends: no other rank can cause it
    EXCEPTION = 1
    ABORTED = 2  # native code also aborts when a peer is gone
    EXITED = 3  # with an error code, but without a report
    AGENT_LOST = 4
    LEFT = 5  # without an error, while others waited for it
    PEER_LOST = 6  # only says that another rank is gone, or has given no answer
    TIMED_OUT = 7  # it has waited in vain; NCCL ends such a rank by an abort


def job_result(start: JobStart, stop_signal: int, lost_agents: Sequence[ProcessExit] = ()) -> JobResult:
    """What the end of all processes means. stop_signal: what asked the job to stop, or 0.

    A rank that breaks while it saves is a failure, also after a stop request. A rank that stopped before there was
    anything to save is none, and neither are the peers whose connections it takes with it.
    """
    reports, exits = process.read_failures(start.run_dir), [*process.read_exits(start.run_dir), *lost_agents]
    if stop_signal and start.layout.how == "slurm":
        # srun returns an error for a step that was told to end, even when every rank has saved.
        exits = [ended for ended in exits if ended.rank is not None or ended.exit_code <= 0]
    agent_killed = any(ended.rank is None and ended.exit_code < 0 for ended in exits)
    stopped_early = not agent_killed and any(report.kind == "interrupted" for report in reports)
    if stop_signal and (stopped_early or not (reports or exits)):
        return JobResult(128 + stop_signal)
    if not reports and not exits:
        return JobResult(EXIT_DONE)
    return _first_cause(start, [report for report in reports if report.kind != "interrupted"], exits)


def _first_cause(start: JobStart, reports: list[FailureReport], exits: list[ProcessExit]) -> JobResult:
    """Among failures of the same kind the earliest is the cause."""
    reported = {report.rank for report in reports}
    failures: list[FailureReport | ProcessExit] = [*reports, *(ended for ended in exits if ended.rank not in reported)]
    found = [(_evidence(start, failure), failure) for failure in failures]
    kind, cause = min(found, key=lambda entry: entry[0])
    silent = sorted({*range(sum(start.layout.ranks))} - {failure.rank for failure in failures})
    if kind >= Evidence.PEER_LOST and silent and any(evidence == Evidence.TIMED_OUT for evidence, _ in found):
        ranks = f"rank{'s' if len(silent) > 1 else ''} {', '.join(map(str, silent))}"
        words = f"{ranks} did not respond for {start.timeout:g} s (launch.timeout), while others waited"
        log = process.rank_log(start.run_dir, silent[0])
    elif isinstance(cause, ProcessExit):
        log = _log_of(start, cause)
        words = _describe_exit(cause, log)
    elif cause.kind == "restart":
        return JobResult(cause.exit_code, f"{cause.message}; run the same command to resume")
    elif cause.kind == "user":
        return JobResult(cause.exit_code, cause.message)
    else:
        log = process.rank_log(start.run_dir, cause.rank)
        frames = cause.traceback.splitlines()[-TRACEBACK_LINES:]
        words = "\n".join([f"rank {cause.rank} failed: {cause.message}", *frames])
    return JobResult(EXIT_FAILED, f"{words}\nfull log: {log}")


def _evidence(start: JobStart, failure: FailureReport | ProcessExit) -> Evidence:
    if isinstance(failure, FailureReport):
        if failure.kind != "crash" or not PEER_LOST_TEXT.search(failure.message):
            return Evidence.EXCEPTION
        return Evidence.TIMED_OUT if TIMEOUT_TEXT.search(failure.message) else Evidence.PEER_LOST
    if failure.rank is None:
        return Evidence.AGENT_LOST
    if failure.exit_code == -signal.SIGABRT:
        words = _newest_words(_log_of(start, failure))
        timed_out = NCCL_TIMEOUT in words or TIMEOUT_TEXT.search(_last_lines(words))
        return Evidence.TIMED_OUT if timed_out else Evidence.ABORTED
    if failure.exit_code < 0:
        return Evidence.KILLED
    return Evidence.EXITED if failure.exit_code else Evidence.LEFT


def _describe_exit(ended: ProcessExit, log: Path) -> str:
    code, where = ended.exit_code, "" if ended.host == socket.gethostname() else f" on {ended.host}"
    who = f"the launcher{where}" if ended.rank is None else f"rank {ended.rank}"
    if code == 0 and ended.rank is None:  # recorded by the agents of the other nodes
        return f"{ended.host} is unreachable: it has not responded since other ranks failed"
    if code == 0:
        reason = "A reward function or a library may have called exit(0)"
        return f"{who} exited without an error while others waited for it. {reason}"
    if code < 0:
        name = signal.Signals(-code).name if -code in set(signal.Signals) else f"signal {-code}"
        reason = LIKELY_REASON.get(-code, "") if ended.rank is not None else ""
        # NCCL's watchdog aborts the process if it is the first to see the error.
        if -code == signal.SIGABRT and log.is_file() and CUDA_ERROR.search(_newest_words(log)):
            reason = f"native code aborted after a CUDA error. {ADVICE}"
        return f"{who} was killed by {name}{': ' if reason else ''}{reason}"
    words = _last_lines(_newest_words(log))
    return f"{who} ended with exit code {code}{'; its last output:' if words else ''}\n{words}".rstrip()


def _log_of(start: JobStart, ended: ProcessExit) -> Path:
    """Where a process has left its last words: its own log, if it got as far as opening it in this start."""
    if ended.rank is not None:
        own = process.rank_log(start.run_dir, ended.rank)
        if own.exists() and own.stat().st_mtime >= start.time:
            return own
    return process.launcher_log(start.run_dir, start.layout.node)


def _last_lines(text: str) -> str:
    return "\n".join(f"  {line}" for line in text.splitlines()[-LOG_LINES:])


def _newest_words(log: Path) -> str:
    """What a log has of the newest start."""
    text = log.read_text(encoding="utf-8", errors="replace").rpartition(process.LOG_HEADER)[2]
    return text.partition("\n")[2].rstrip()
