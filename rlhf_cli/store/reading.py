"""Keep a run from deleting or replacing a checkpoint that another command reads.

Readers share a lock on its loop state, which ends with their process. Without file locks nothing is kept.
"""

from __future__ import annotations

import fcntl
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from rlhf_cli.store.layout import LOOP_STATE


@contextmanager
def reading(paths: Iterable[Path]) -> Iterator[None]:
    """Keep those of these paths that are checkpoints while the body runs."""
    with ExitStack() as files:
        for path in paths:
            with suppress(OSError):
                fcntl.flock(files.enter_context((path / LOOP_STATE).open("rb")), fcntl.LOCK_SH)
        yield


@contextmanager
def excluding_readers(checkpoint: Path) -> Iterator[bool]:
    """Yield False if a checkpoint is being read. Otherwise new readers wait until the body ends."""
    is_free = True
    with ExitStack() as files:
        try:
            file = files.enter_context((checkpoint / LOOP_STATE).open("r+b"))  # NFS requires write access
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            is_free = not isinstance(error, BlockingIOError)
        yield is_free


def is_being_read(checkpoint: Path) -> bool:
    with excluding_readers(checkpoint) as is_free:
        return not is_free
