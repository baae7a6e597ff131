"""The node's CPU memory: how much a job may use, and returning what it has freed."""

from __future__ import annotations

import ctypes
from contextlib import suppress
from pathlib import Path

import psutil


def total_host_bytes(root: Path = Path("/")) -> int:
    """Return the node's CPU memory, or the lowest limit of this process's control groups, as under Slurm or Docker."""
    limits = [psutil.virtual_memory().total]
    lines = []
    with suppress(OSError):
        lines = (root / "proc/self/cgroup").read_text(encoding="utf-8").splitlines()
    for line in lines:
        _, controller, path = line.split(":", 2)
        name = "memory.limit_in_bytes" if controller else "memory.max"  # cgroup v1 and v2
        group = Path(path.lstrip("/"))
        for folder in (group, *group.parents):
            with suppress(OSError, ValueError):  # another controller, or "max"
                limits.append(int((root / "sys/fs/cgroup" / controller / folder / name).read_text(encoding="ascii")))
    return int(min(limits))


def release_freed_memory() -> None:
    """Give back the free pages that malloc keeps (see `distributed.keep_freed_memory`). They cost time to get again."""
    with suppress(AttributeError):  # another C library than glibc
        ctypes.CDLL(None).malloc_trim(0)
