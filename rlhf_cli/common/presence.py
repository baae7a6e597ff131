"""Tell an absent file from one that cannot be examined, for which these functions raise OSError.

pathlib takes any error, such as a stale handle on a network disk, for absence. Code that deletes or omits something
because a file is absent uses these functions instead.
"""

import stat
from pathlib import Path


def is_file(path: Path) -> bool:
    return stat.S_ISREG(_mode(path))


def is_dir(path: Path) -> bool:
    return stat.S_ISDIR(_mode(path))


def entries(folder: Path, pattern: str) -> list[Path]:
    """Return the sorted entries of a folder whose names match a shell pattern; none if the folder is absent."""
    return sorted(path for path in folder.iterdir() if path.match(pattern)) if is_dir(folder) else []


def _mode(path: Path) -> int:
    try:
        return path.stat().st_mode
    except FileNotFoundError, NotADirectoryError:
        return 0
