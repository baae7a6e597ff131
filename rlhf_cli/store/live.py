"""Whether a run is alive, and how far it is. Any node that sees its files can tell, without a lock."""

from __future__ import annotations

import json
import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from rlhf_cli.common.files import read_object
from rlhf_cli.store.layout import MANIFEST

HEARTBEAT = ".heartbeat"  # names the command's process, which touches it while it lives
PROGRESS = ".progress"
BEAT_SECONDS = 30
SILENT_SECONDS = 300  # beyond the attribute cache of NFS and the usual skew of clocks


class Progress(NamedTuple):
    """`seconds_left` is the estimate at `time`; None before the first step."""

    unit: str
    done: int
    total: int
    seconds_left: float | None
    time: float


class LiveState(NamedTuple):
    """The state of a run now.

    Attributes:
        status: The stored one, or `killed` if its process is gone from this node, or `unresponsive` if it is silent.
        silent_seconds: The age of its last sign of life.
    """

    status: str | None
    progress: Progress | None = None
    silent_seconds: float | None = None

    @property
    def seconds_left(self) -> float | None:
        return self.progress.seconds_left if self.progress and self.status == "running" else None


def live_state(run_dir: Path, stored_status: str | None) -> LiveState:
    if stored_status == "complete":
        return LiveState(stored_status)
    progress = None
    with suppress(TypeError):
        progress = Progress(**read_object(run_dir / PROGRESS))
    process = read_object(run_dir / HEARTBEAT)
    silent_seconds = _silent_seconds(run_dir)
    if process and process.get("node") == _node():
        status = "running" if process == _identity(process.get("pid")) else "killed"
    elif process or stored_status == "running":
        status = "running" if (silent_seconds or 0) < SILENT_SECONDS else "unresponsive"
    else:
        return LiveState(stored_status, progress, silent_seconds)
    has_ended = status != "running" and stored_status in ("failed", "interrupted")  # it was killed after it said so
    return LiveState(stored_status if has_ended else status, progress, silent_seconds)


@contextmanager
def heartbeat(run_dir: Path) -> Iterator[None]:
    """Show that this process works on a run. A failure to write never ends the run."""
    path = run_dir.resolve() / HEARTBEAT
    has_ended = threading.Event()

    def beat() -> None:
        while not has_ended.wait(BEAT_SECONDS):
            with suppress(OSError):
                os.utime(path)

    _write(path, _identity(os.getpid()))
    threading.Thread(target=beat, daemon=True).start()
    try:
        yield
    finally:
        has_ended.set()
        with suppress(OSError):
            path.unlink()


def write_progress(run_dir: Path, progress: Progress) -> None:
    _write(run_dir / PROGRESS, progress._asdict())


def _write(path: Path, value: object) -> None:
    """Replace a file without waiting for the disk, since it need not survive a power cut."""
    temporary = path.with_name(f"{path.name}.tmp")
    with suppress(OSError):
        temporary.write_text(json.dumps(value), encoding="utf-8")
        temporary.replace(path)


def _silent_seconds(run_dir: Path) -> float | None:
    times = []
    for name in (HEARTBEAT, PROGRESS, MANIFEST, "metrics.jsonl", "logs/rank_0.log"):
        with suppress(OSError):
            times.append((run_dir / name).stat().st_mtime)
    return max(0.0, time.time() - max(times)) if times else None


def _node() -> str:
    """Name the processes whose ids this one can look up. Containers on one host have the same boot id."""
    try:
        boot_id = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
        return f"{boot_id} {os.readlink('/proc/self/ns/pid')} {os.getuid()}"  # other users' may be hidden
    except OSError:
        return os.urandom(8).hex()


def _identity(pid: object) -> dict[str, object]:
    """Describe a process with its start time, since ids are used again."""
    started = None
    with suppress(OSError):
        state, *fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
        started = None if state == b"Z" else int(fields[18])  # proc(5): starttime
    return {"node": _node(), "pid": pid, "started": started}
