"""Keep a fork or a change of directory in the user's code from reaching ours."""

from __future__ import annotations

import os
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import NoReturn

# Where each module's code has left the working directory, by our own directory and the module.
_directories: dict[tuple[str, str], str] = {}


@contextmanager
def own_directory(module: str, is_import: bool = False) -> Iterator[None]:
    """Run code of a user's module in the directory where it last was, and return to ours afterwards.

    The working directory belongs to the process, so other threads must use absolute paths meanwhile.

    Args:
        module: The value that the config has for its file or name.
        is_import: Start in our directory, to which the module's path is relative.
    """
    ours = os.getcwd()
    if not is_import:
        with suppress(FileNotFoundError):  # it was a temporary directory
            os.chdir(_directories.pop((ours, module), ours))
    try:
        yield
    finally:
        with suppress(FileNotFoundError):
            if os.getcwd() != ours:
                _directories[ours, module] = os.getcwd()
        os.chdir(ours)


@contextmanager
def ending_children() -> Iterator[None]:
    """End a process that is forked in the body when it leaves the body, as if that were the end of its script."""
    parent = os.getpid()
    try:
        yield
    except BaseException as error:
        if os.getpid() != parent:
            _exit_child(error)
        raise
    if os.getpid() != parent:
        _exit_child(SystemExit())


def _exit_child(error: BaseException) -> NoReturn:
    """Exit with Python's own code for this error, but without the parent's cleanup."""
    code = 1
    try:
        if isinstance(error, SystemExit) and isinstance(error.code, int | None):
            code = (error.code or 0) % 256
        else:
            traceback.print_exception(error)
        sys.stdout.flush()
        sys.stderr.flush()
    finally:
        os._exit(code)
