"""The node's CPU memory: how much a job may use, and returning what it has freed."""

from __future__ import annotations

import ctypes
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psutil


def total_host_bytes(root: Path = Path("/")) -> int:
    """Return the node's CPU memory, or the lowest limit of this process's control groups, as under Slurm or Docker."""
    return int(min([psutil.virtual_memory().total, *(limit for _, limit in _group_limits(root))]))


def available_host_bytes(root: Path = Path("/")) -> int:
    """Return the CPU memory that can still be allocated, on the node and within this process's control groups."""
    amounts = [psutil.virtual_memory().available]
    for folder, limit in _group_limits(root):
        try:
            amounts.append(limit - _used_bytes(folder))
        except OSError, ValueError:  # assume that the group holds all that the node uses
            amounts.append(limit - (psutil.virtual_memory().total - amounts[0]))
    return max(0, int(min(amounts)))


def _group_limits(root: Path) -> Iterator[tuple[Path, int]]:
    """Yield the folder and the bytes of each control group that limits this process's memory."""
    lines = []
    with suppress(OSError):
        lines = (root / "proc/self/cgroup").read_text(encoding="utf-8").splitlines()
    for line in lines:
        _, controller, path = line.split(":", 2)
        name = "memory.limit_in_bytes" if controller else "memory.max"  # cgroup v1 and v2
        group = Path(path.lstrip("/"))
        for ancestor in (group, *group.parents):
            folder = root / "sys/fs/cgroup" / controller / ancestor
            with suppress(OSError, ValueError):  # another controller, or "max"
                yield folder, int((folder / name).read_text(encoding="ascii"))


def _used_bytes(folder: Path) -> int:
    """Return a control group's usage without its cached files, which the kernel drops on demand."""
    is_v2 = (folder / "memory.max").exists()
    usage = int((folder / ("memory.current" if is_v2 else "memory.usage_in_bytes")).read_text(encoding="ascii"))
    stats = dict(line.split() for line in (folder / "memory.stat").read_text(encoding="ascii").splitlines())
    prefix = "" if is_v2 else "total_"
    return usage - sum(int(stats.get(prefix + name, 0)) for name in ("active_file", "inactive_file"))


def release_freed_memory() -> None:
    """Give back the free pages that malloc keeps (see `distributed.keep_freed_memory`). They cost time to get again."""
    with suppress(AttributeError):  # another C library than glibc
        ctypes.CDLL(None).malloc_trim(0)
