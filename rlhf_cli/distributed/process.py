"""The processes of a job: how a rank starts, prints, answers a stop request and breaks; and the files in the run
directory through which launcher, agents and ranks talk.

No torch here: launcher and agents never load it, and a rank is set up before the slow imports.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import io
import json
import locale
import logging
import os
import re
import signal
import socket
import sys
import threading
import time
import traceback
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Literal, NamedTuple, NoReturn, TextIO, cast

from rlhf_cli.common.children import STOP_SIGNALS, restore_default_handlers
from rlhf_cli.common.notices import INBOX, notify
from rlhf_cli.common.stage_prefix import with_stage
from rlhf_cli.errors import EXIT_FAILED, RlhfError, RunFailed, message

# File through which the ranks of a single node find each other; on several nodes they meet at MASTER_ADDR instead.
STORE_VARIABLE = "RLHF_STORE"
STOP_PREFIX = ".stop_"  # of the file that asks all ranks to stop; the signal's number follows
RECORDS = "e*_*.json"  # error_rank_N.json of a FailureReport; end_rank_N.json, end_agent_HOST.json of a ProcessExit
STOP_POLL_SECONDS = 0.2
INTERRUPT_SECONDS = 2.0  # after a stop request, for the user's code to return by itself
PR_SET_PDEATHSIG = 1  # linux/prctl.h
DISK_FULL = tuple(map(os.strerror, (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)))  # disk, quota, ulimit -f
LOG_HEADER = "===== "  # begins the line with which each start opens its part of a log
PEER_FAILED = "a peer rank failed"  # begins the error of a rank that has waited for the one with the cause
LONGEST_TRACEBACK = 100_000  # characters, in a log
# tqdm reads its defaults from the environment; in a log one line in ten seconds is enough.
TQDM_IN_LOGS = {"TQDM_MININTERVAL": "10", "TQDM_ASCII": " #"}
# ECMA-48 control sequences (colours, cursor) and the OSC ones (titles, links).
ESCAPES = re.compile(r"\x1b(?:\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*(?:\x07|\x1b\\)|[@-Z\\^_])")

FailureKind = Literal["user", "crash", "interrupted", "restart"]

_received_signals: set[int] = set()  # by this rank itself, rather than by its launcher
_listener: StopListener | None = None  # None unless this process is a rank


# --- a rank


class StopRequested(Exception):
    """Some rank was asked to stop in the middle of something long; raised on all ranks."""


class RestartRequested(RunFailed):
    """A rank has failed in a way that the job's next start can avoid, so the agents start all ranks again."""


@contextlib.contextmanager
def discarded_after_signal() -> Iterator[None]:
    """Raise StopRequested in place of the body's result or error, if this rank has received a stop signal.

    Slurm's signal also kills the subprocesses of the user's code, which may report that as a wrong answer.
    """
    try:
        yield
    finally:
        if _received_signals:
            raise StopRequested


def is_stopping() -> bool:
    """Whether this process is a rank that has been asked to stop."""
    return _listener is not None and bool(_listener.requested)


def must_interrupt() -> bool:
    """Whether the user's code has had its time to return after a stop request."""
    return _listener is not None and _listener.is_overdue


def tell_interruption(who: str, stack: str) -> None:
    notify("interrupted_code", f"interrupting {who}:{stack}")


def fail_rank(error: RlhfError) -> None:
    """End this process with an error, from any thread, if it is a rank."""
    if _listener is not None:
        end_rank(report_failure(_listener.run_dir, error))


class StopListener:
    """Watches for a stop request, from a daemon thread.

    requested: the signal that asked the job to stop, or 0. Before `loop_started` there is nothing to save, and the
    process ends at once. After it the training loop looks at `requested` between its steps; since ranks see a request
    at different moments, they agree on it there, then save and return.
    is_overdue: the request is INTERRUPT_SECONDS old.
    """

    def __init__(self, run_dir: Path, rank: int):
        self.requested = 0
        self.is_overdue = False
        self.run_dir = run_dir
        self._rank = rank
        self._in_loop = False
        self._lock = threading.Lock()

    def start(self) -> None:
        threading.Thread(target=self._watch, name="stop-watch", daemon=True).start()

    def loop_started(self) -> None:
        """From here on the loop answers a stop request."""
        with self._lock:
            self._in_loop = True

    def _watch(self) -> None:
        while not (signum := requested_stop(self.run_dir)):
            time.sleep(STOP_POLL_SECONDS)
        self.requested = signum
        self.exit_if_stopped_early()
        time.sleep(INTERRUPT_SECONDS)
        self.is_overdue = True

    def exit_if_stopped_early(self) -> None:
        """End the process if it was asked to stop before its loop started."""
        with self._lock:
            signum = self.requested
            if self._in_loop or not signum:
                return
            exit_code = 128 + signum
            text = f"stopped by {signal.Signals(signum).name} before the first step; there is nothing to save"
            report = FailureReport(time.time(), self._rank, socket.gethostname(), "interrupted", text, "", exit_code)
            with contextlib.suppress(OSError):  # a full disk
                write_record(self.run_dir, report)
                print(text, file=sys.stderr, flush=True)
            # Not 0: a peer that is ahead of us would wait in a collective for a rank that its agent calls finished.
            os._exit(exit_code)


class RankProcess(NamedTuple):
    """This process in its job. terminal: the stream for our own messages."""

    rank: int
    world_size: int
    terminal: TextIO
    watch: StopListener


def start_rank(run_dir: Path) -> RankProcess:
    """Make this process a rank: all that is printed goes to logs/rank_N.log, and stop requests are answered.

    Call it once, before any heavy import.
    """
    global _listener
    rank = int(os.environ["RANK"])
    world_size = int(os.environ["WORLD_SIZE"])
    watch = _listener = StopListener(run_dir.absolute(), rank)  # the user's code may change directory

    def stop(signum: int, frame: object) -> None:
        with contextlib.suppress(OSError):  # a full disk
            if not has_failed(run_dir):  # after a failure, the signal is the scheduler's cleanup
                request_stop(run_dir, signal.SIGTERM)
                watch.requested = watch.requested or int(signal.SIGTERM)
                _received_signals.add(signum)

    _bind_forked_children()
    for signum in STOP_SIGNALS:
        signal.signal(signum, stop)
    # The agent gives rank 0 the user's terminal, or a pipe towards it, as descriptor 0, where rich asks for its width.
    terminal = cast(TextIO, Terminal(0, sys.stdout)) if rank == 0 else sys.stdout
    _redirect_output(rank_log(run_dir, rank))
    print(
        f"{LOG_HEADER}{datetime.now(UTC):%Y-%m-%d %H:%M:%S} UTC: rank {rank} of {world_size},"
        f" process {os.getpid()} on {socket.gethostname()}"
    )
    _set_up_logging()
    watch.start()
    return RankProcess(rank, world_size, terminal, watch)


def report_failure(run_dir: Path, error: BaseException) -> int:
    """Write a failure report for the launcher, and the traceback into the log. Returns the exit code to end with."""
    log_text = message("".join(traceback.format_exception(error)), LONGEST_TRACEBACK)
    text = "".join(traceback.format_exception_only(error)).strip()
    kind: FailureKind = "crash"
    frames, exit_code = "".join(traceback.format_tb(error.__traceback__)), EXIT_FAILED
    # Recognised by its text, because safetensors and others raise it as an error of their own.
    if any(words in text for words in DISK_FULL) and not isinstance(error, RlhfError):
        error = RunFailed(f"the disk is full ({error}); free some space for {run_dir} and run the same command again")
    if isinstance(error, RlhfError):
        kind = "user"
        text = with_stage(str(error))
        frames = ""
        exit_code = error.exit_code
    if isinstance(error, RestartRequested):
        kind = "restart"
    rank, host = int(os.environ["RANK"]), socket.gethostname()
    report = FailureReport(time.time(), rank, host, kind, message(text), frames, exit_code)
    # The report first: the agent may end us as soon as a peer notices that we are gone.
    for write in (lambda: write_record(run_dir, report), lambda: print(log_text, file=sys.stderr, flush=True)):
        with contextlib.suppress(OSError):  # no room even for that; the other one may still fit
            write()
    return exit_code


def end_rank(exit_code: int) -> NoReturn:
    """End a rank now. The ordinary end would wait for threads and collectives that cannot finish any more."""
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError):  # a full disk
            stream.flush()
    os._exit(exit_code)


class Terminal(io.TextIOBase):
    """A text stream to the terminal that also writes finished lines to the log.

    Like a terminal, the log forgets what a carriage return overwrites, so a progress bar leaves only its last state.
    When the terminal goes away (closed window, closed pipe), the log goes on.
    """

    def __init__(self, fd: int, log: TextIO):
        self._fd = fd
        self.log = log
        self._lost = False
        self._line = ""  # not finished yet
        self._unlogged_thread: int | None = None
        self._isatty = os.isatty(fd)  # asked once: progress bars ask at each frame

    @property
    def encoding(self) -> str:  # type: ignore[override]  # progress bars choose their characters by it
        return locale.getpreferredencoding(False)

    def isatty(self) -> bool:
        return self._isatty

    @contextlib.contextmanager
    def logged_as(self, text: str) -> Iterator[None]:
        """Log this text in place of the lines that the calling thread writes in the body."""
        self.log.write(f"{text}\n")
        self._unlogged_thread = threading.get_ident()
        try:
            yield
        finally:
            self._unlogged_thread = None

    def write(self, text: str) -> int:
        *finished, self._line = (self._line + text).split("\n")
        if threading.get_ident() == self._unlogged_thread:
            finished = []
        for line in finished:
            # "\r\n" is one line end; any other "\r" starts the line again.
            self.log.write(ESCAPES.sub("", line.rstrip("\r").rpartition("\r")[2]) + "\n")
        if not self._line.endswith("\r"):
            self._line = self._line.rpartition("\r")[2]
        data = text.encode(self.encoding, errors="replace")
        while data and not self._lost:
            try:
                data = data[os.write(self._fd, data) :]
            except OSError as error:
                self._lost = True
                self.log.write(f"the terminal is gone ({error}); messages go to this log only\n")
        return len(text)

    def flush(self) -> None:
        self.log.flush()


class LogFormatter(logging.Formatter):
    """Makes control characters in a record visible: it may quote a column's name or a server's answer."""

    def format(self, record: logging.LogRecord) -> str:
        return message(super().format(record), LONGEST_TRACEBACK)


def _bind_forked_children() -> None:
    """Have the kernel kill what this process forks (data-loader workers, a pool of tokenizers) when this process dies.

    The kernel takes the end of the *thread* that forked for the parent's death, so only children of the main thread
    are bound.
    """
    prctl = ctypes.CDLL(None).prctl
    by_main_thread = False

    def before() -> None:
        nonlocal by_main_thread
        by_main_thread = threading.current_thread() is threading.main_thread()

    def in_child() -> None:
        restore_default_handlers()
        if by_main_thread:
            prctl(PR_SET_PDEATHSIG, int(signal.SIGKILL))

    os.register_at_fork(before=before, after_in_child=in_child)


def _redirect_output(log: Path) -> None:
    """Send descriptors 1 and 2 to the end of a file, for C libraries and children too. Python's stdin becomes empty, so
    that nothing can wait for the user to type."""
    log.parent.mkdir(parents=True, exist_ok=True)
    with log.open("ab") as file:
        for fd, stream in enumerate((sys.stdout, sys.stderr), start=1):
            assert isinstance(stream, io.TextIOWrapper), "start_rank runs in a fresh interpreter"
            stream.flush()
            os.dup2(file.fileno(), fd)
            stream.reconfigure(encoding="utf-8", errors="replace", line_buffering=True)
    sys.stdin = open(os.devnull, encoding="utf-8")  # noqa: SIM115


def _set_up_logging() -> None:
    """Libraries at WARNING, this package at INFO, Python's warnings in the same form; all of it into the log."""
    handler = logging.StreamHandler()
    handler.setFormatter(LogFormatter("%(asctime)s %(levelname)s %(name)s: %(message)s", "%H:%M:%S"))
    logging.basicConfig(level=logging.WARNING, handlers=[handler])
    logging.getLogger("rlhf_cli").setLevel(logging.INFO)
    logging.captureWarnings(True)
    for name, value in TQDM_IN_LOGS.items():
        os.environ.setdefault(name, value)


# --- what launcher, agents and ranks tell each other


class FailureReport(NamedTuple):
    """What a rank wrote about its own failure.

    time: seconds since the epoch; kind: "user" (an RlhfError), "crash" (any other exception), "interrupted" (stopped
    before there was anything to save) or "restart" (see RestartRequested); traceback: of a crash only; exit_code: of
    the rank.
    """

    time: float
    rank: int
    host: str
    kind: FailureKind
    message: str
    traceback: str
    exit_code: int


class ProcessExit(NamedTuple):
    """How a process ended, as its parent saw it.

    time: seconds since the epoch; rank: None for the agent of a node; exit_code: negative for a signal.
    """

    time: float
    rank: int | None
    host: str
    exit_code: int


def rank_log(run_dir: Path, rank: int) -> Path:
    """Everything that a rank printed."""
    return run_dir / "logs" / f"rank_{rank}.log"


def launcher_log(run_dir: Path, node: int = 0) -> Path:
    """What agents, ssh and srun printed, and what a rank printed before it opened its own log.

    node: the node's rank, where the same command runs on several.
    """
    return run_dir / "logs" / (f"launcher_{node}.log" if node else "launcher.log")


def write_record(run_dir: Path, record: FailureReport | ProcessExit) -> None:
    """Complete or absent at any moment. Not synced: on a disk that is busy with a checkpoint that could take longer
    than a failing rank has."""
    if isinstance(record, FailureReport):
        name = f"error_rank_{record.rank}"
    else:
        name = f"end_agent_{record.host}" if record.rank is None else f"end_rank_{record.rank}"
    path, aside = run_dir / "logs" / f"{name}.json", run_dir / "logs" / f".{name}.tmp"
    path.parent.mkdir(parents=True, exist_ok=True)
    aside.write_text(json.dumps(record._asdict(), indent=1) + "\n", encoding="utf-8")
    os.replace(aside, path)


def read_failures(run_dir: Path) -> list[FailureReport]:
    """Reports of the newest start, the earliest first."""
    reports = [FailureReport(**json.loads(path.read_text("utf-8"))) for path in (run_dir / "logs").glob("error_*.json")]
    return sorted(reports, key=lambda report: report.time)


def read_exits(run_dir: Path) -> list[ProcessExit]:
    """Recorded exits of the newest start, the earliest first."""
    exits = [ProcessExit(**json.loads(path.read_text("utf-8"))) for path in (run_dir / "logs").glob("end_*.json")]
    return sorted(exits, key=lambda ended: ended.time)


def has_failed(run_dir: Path) -> bool:
    """Whether any rank or agent of the newest start, on any node, has failed."""
    return any((run_dir / "logs").glob(RECORDS))


def request_stop(run_dir: Path, signum: int) -> None:
    """Ask every rank to save and end. By a file, because it reaches all nodes and no program in between acts on it; an
    empty one, because a full disk may still take that."""
    (run_dir / f"{STOP_PREFIX}{signum}").touch()


def requested_stop(run_dir: Path) -> int:
    """The signal that asked the job to stop, or 0."""
    return max((int(path.name.removeprefix(STOP_PREFIX)) for path in run_dir.glob(f"{STOP_PREFIX}*")), default=0)


def clear_last_start(run_dir: Path) -> None:
    """Remove the stop request, uncollected notices, failure reports and exits of an earlier start."""
    for path in [*run_dir.glob(f"{STOP_PREFIX}*"), *run_dir.glob(f"{INBOX}/*")]:
        path.unlink(missing_ok=True)
    clear_records(run_dir)


def clear_records(run_dir: Path) -> None:
    for path in (run_dir / "logs").glob(RECORDS):
        path.unlink(missing_ok=True)


def requested_restart(run_dir: Path) -> FailureReport | None:
    """The first report that asks for a restart, unless the job is to stop or has lost a node."""
    if requested_stop(run_dir) or any(ended.rank is None for ended in read_exits(run_dir)):
        return None
    return next((report for report in read_failures(run_dir) if report.kind == "restart"), None)
