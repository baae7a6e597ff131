"""Tell an absent file from one that cannot be examined, for which these functions raise OSError.

The checks and globs of pathlib and os.path take any error, such as a stale handle on a network disk, for absence.
The package uses these functions instead, which tests/project/test_presence.py enforces.
"""

import errno
import os
import stat
from fnmatch import fnmatchcase
from pathlib import Path

ABSENT = (errno.ENOENT, errno.ENOTDIR, errno.ENAMETOOLONG)


def exists(path: Path | str) -> bool:
    return bool(_mode(path))


def is_file(path: Path | str) -> bool:
    return stat.S_ISREG(_mode(path))


def is_dir(path: Path | str) -> bool:
    return stat.S_ISDIR(_mode(path))


def entries(folder: Path, pattern: str) -> list[Path]:
    """Return the sorted paths that `folder.glob(pattern)` yields, for a pattern that does not end with `**`."""
    if folder.name == "lost+found":  # at the top of a volume, and only root may read it
        return []
    first, _, rest = pattern.partition("/")
    if first == "**":
        inner = [path for path in _listed(folder) if not path.is_symlink() and is_dir(path)]
        return sorted([*entries(folder, rest), *(found for path in inner for found in entries(path, pattern))])
    if any(mark in first for mark in "*?["):
        paths = sorted(path for path in _listed(folder) if fnmatchcase(path.name, first))
    else:
        paths = [folder / first] if _mode(folder / first, follow_symlinks=False) else []
    return [found for path in paths for found in entries(path, rest)] if rest else paths


def _listed(folder: Path) -> list[Path]:
    try:
        return list(folder.iterdir()) if is_dir(folder) else []
    except FileNotFoundError:  # another process has just removed it
        return []


def _mode(path: Path | str, follow_symlinks: bool = True) -> int:
    try:
        return os.stat(path, follow_symlinks=follow_symlinks).st_mode
    except OSError as error:
        if error.errno not in ABSENT:
            raise
    except ValueError:  # no file has a NUL in its name
        pass
    return 0
