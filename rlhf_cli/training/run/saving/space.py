"""Keep optional checkpoints out of the disk space that a run's results need. Only rank 0 calls these functions."""

from __future__ import annotations

import shutil
from collections.abc import Iterable
from pathlib import Path

from rlhf_cli.distributed import checkpoint


def leaves_space(run_dir: Path, step: int, keep: int, num_bytes: int, reserved_bytes: int) -> bool:
    """Return whether a new checkpoint fits, and leaves `reserved_bytes` free once it has replaced older ones."""
    remaining = shutil.disk_usage(run_dir).free - num_bytes - checkpoint.HEADROOM_BYTES
    freed = _size(checkpoint.superseded(run_dir, step, keep))
    return remaining >= 0 and remaining + freed >= reserved_bytes


def free_space(run_dir: Path, num_bytes: int, checkpoints: list[Path]) -> list[Path]:
    """Delete the oldest of these checkpoints until `num_bytes` are free, and return the deleted ones.

    Nothing is deleted if that cannot free enough.
    """
    missing = num_bytes - shutil.disk_usage(run_dir).free
    if missing > _size(checkpoints):
        return []
    deleted = []
    for path in sorted(checkpoints):
        if missing > 0:
            missing -= _size([path])
            checkpoint.remove(path)
            deleted.append(path)
    return deleted


def _size(directories: Iterable[Path]) -> int:
    """Return the bytes that deleting these directories frees. A file with another hard link frees none."""
    files = [path.stat() for directory in directories for path in directory.rglob("*") if path.is_file()]
    return sum(file.st_size for file in files if file.st_nlink == 1)
