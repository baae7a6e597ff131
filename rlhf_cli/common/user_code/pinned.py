"""Import the user's files as the run first read them, so that an edit reaches no later import or tool process."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence
from functools import cache
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import CodeType

sources: dict[str, bytes] = {}  # by real path


def pin(contents: Mapping[str, bytes]) -> None:
    """Use these contents for their files in this process from now on."""
    sources.clear()
    sources.update(contents)
    if sources and _Finder not in sys.meta_path:
        sys.meta_path.insert(sys.meta_path.index(PathFinder), _Finder)


def read_source(path: Path | str) -> bytes:
    real_path = os.path.realpath(path)
    return sources[real_path] if real_path in sources else Path(path).read_bytes()


@cache
def compiled(source: bytes, path: str) -> CodeType:
    """No bytecode is stored: that of an edit within the same second and of the same length would pass for current."""
    return compile(source, path, "exec", dont_inherit=True)


class _Loader(SourceFileLoader):
    def get_code(self, fullname: str) -> CodeType:
        return compiled(read_source(self.path), str(self.path))


class _Finder:
    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None, target: object = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path)
        if spec is not None and spec.origin and os.path.realpath(spec.origin) in sources:
            spec.loader = _Loader(name, spec.origin)
        return spec
