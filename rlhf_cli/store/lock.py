"""Give one process the sole use of a run directory."""

from __future__ import annotations

import errno
import fcntl
import os
from pathlib import Path
from typing import TextIO

from rlhf_cli.common.notices import notify
from rlhf_cli.errors import ConfigError, Problem

# What flock(2) says on file systems without it: Lustre mounted without -o flock, some of NFS and FUSE.
NO_LOCKS = (errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOLCK)


def lock(run_dir: Path, node: int = 0) -> TextIO:
    """Keep other processes out of a run directory for as long as the returned file is open.

    node: the number of this machine, where the same command runs on several; there is one process for each.

    Where the file system knows no locks nobody is kept out; a warning says so.
    """
    file = (run_dir / (f".lock_{node}" if node else ".lock")).open("a+")
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        file.seek(0)
        holder = file.read().strip() or "unknown"
        raise ConfigError(Problem("run_dir", f"{run_dir} is in use by another rlhf process (pid {holder})")) from None
    except OSError as error:
        if error.errno not in NO_LOCKS:
            raise
        notify("unguarded", f"{run_dir} cannot be locked ({error.strerror}); make sure that no other process uses it")
    file.truncate(0)
    file.write(str(os.getpid()))
    file.flush()
    return file
