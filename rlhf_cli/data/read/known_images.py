"""Remember the digest and size of image files, so that a start does not read every image again.

A file counts as unchanged if its size, inode, modification time and status change time are. No program can set the
last of these. The digest is still checked whenever pixels are loaded, so a wrong entry cannot change a result.
"""

from __future__ import annotations

import os
import sqlite3
import time
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

SETTLED_SECONDS = 2.0  # a newer file could change again within the resolution of its timestamps
ROWS_PER_WRITE = 1000
LOCK_WAIT_SECONDS = 1.0


class ImageFacts(NamedTuple):
    digest: str
    width: int
    height: int


class KnownImages:
    """A table in the cache. It is only a shortcut: if it is locked, corrupt or read-only, files are read instead."""

    def __init__(self, file: Path):
        self._file = file
        self._pending: list[tuple[bytes, str, str, int, int]] = []

    def get(self, path: str, status: os.stat_result) -> ImageFacts | None:
        if self._database is None:
            return None
        query = "SELECT digest, width, height FROM files WHERE path = ? AND status = ?"
        try:
            found = self._database.execute(query, (os.fsencode(path), _signature(status))).fetchall()
        except sqlite3.Error:
            self.close()
            return None
        return ImageFacts(*found[0]) if found else None

    def add(self, path: str, status: os.stat_result, facts: ImageFacts) -> None:
        """`status` must be from before the file was read."""
        if time.time() - status.st_ctime >= SETTLED_SECONDS:
            self._pending.append((os.fsencode(path), _signature(status), *facts))
        if len(self._pending) >= ROWS_PER_WRITE:
            self._write()

    def close(self) -> None:
        if database := vars(self).get("_database"):
            self._write()
            database.close()
        self._database = None

    def _write(self) -> None:
        if self._database is not None and self._pending:
            with suppress(sqlite3.Error), self._database:
                self._database.executemany("INSERT OR REPLACE INTO files VALUES (?, ?, ?, ?, ?)", self._pending)
        self._pending.clear()

    @cached_property
    def _database(self) -> sqlite3.Connection | None:
        try:
            self._file.parent.mkdir(parents=True, exist_ok=True)
            database = sqlite3.connect(self._file, timeout=LOCK_WAIT_SECONDS, check_same_thread=False)
        except OSError, sqlite3.Error:
            return None
        with suppress(sqlite3.Error):  # `get` notices
            database.execute("CREATE TABLE IF NOT EXISTS files (path PRIMARY KEY, status, digest, width, height)")
        return database


def _signature(status: os.stat_result) -> str:
    return f"{status.st_size}:{status.st_ino}:{status.st_mtime_ns}:{status.st_ctime_ns}"
