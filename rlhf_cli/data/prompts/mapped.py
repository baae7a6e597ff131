"""Write and read a large file without keeping it in the memory of the process."""

from __future__ import annotations

import mmap
import os
import tempfile
import weakref
from pathlib import Path

from rlhf_cli.common.files import memory_file

BLOCK_BYTES = 1 << 21  # the most that one page fault maps
MAX_RESIDENT_BLOCKS = 8


class MappedFile:
    """A read-only map of a file, which may be deleted afterwards. path: opens it in any process of this node."""

    def __init__(self, path: Path):
        descriptor = os.open(path, os.O_RDONLY)
        weakref.finalize(self, os.close, descriptor)
        self.path = _path_of(descriptor)
        self.buffer = mmap.mmap(descriptor, 0, access=mmap.ACCESS_READ)
        self._resident: set[int] = set()

    def read(self, start: int, end: int) -> bytes:
        """Pages that were read count as memory of the process, so they are regularly left to the page cache."""
        content = self.buffer[start:end]
        self._resident.update(range(start // BLOCK_BYTES, end // BLOCK_BYTES + 1))
        if len(self._resident) > MAX_RESIDENT_BLOCKS:
            self.buffer.madvise(mmap.MADV_DONTNEED)
            self._resident.clear()
        return content


class ScratchFile:
    """A file without a name, which no kill leaves behind. It moves to memory if the temporary folder is full."""

    def __init__(self) -> None:
        self.size = 0
        self._pending = bytearray()
        try:
            self._descriptor, name = tempfile.mkstemp()
            os.unlink(name)
        except OSError:
            self._descriptor = memory_file("prompts")
        weakref.finalize(self, os.close, self._descriptor)

    def append(self, content: bytes) -> tuple[int, int]:
        """Returns the start and the end of the content in the file."""
        self._pending += content
        self.size += len(content)
        if len(self._pending) >= BLOCK_BYTES:
            self._flush()
        return self.size - len(content), self.size

    def append_file(self, path: Path) -> None:
        with path.open("rb") as file:
            while block := file.read(BLOCK_BYTES):
                self.append(block)

    def mapped(self) -> MappedFile:
        """All that has been appended, which must be something."""
        self._flush()
        return MappedFile(_path_of(self._descriptor))

    def _flush(self) -> None:
        try:
            self._write_pending()
        except OSError:
            with open(memory_file("prompts"), "wb") as memory:
                while block := os.pread(self._descriptor, BLOCK_BYTES, memory.tell()):
                    memory.write(block)
                os.dup2(memory.fileno(), self._descriptor, inheritable=False)
            self._write_pending()

    def _write_pending(self) -> None:
        while self._pending:
            del self._pending[: os.write(self._descriptor, self._pending)]


def _path_of(descriptor: int) -> Path:
    return Path(f"/proc/{os.getpid()}/fd/{descriptor}")
