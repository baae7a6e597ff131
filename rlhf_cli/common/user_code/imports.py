"""Find the project's modules that a Python file imports. The files are parsed, never run.

`import_module("a.b")` counts, and `import_module(f"a.{name}")` counts as all modules of `a`.
"""

from __future__ import annotations

import ast
import os
import sys
import sysconfig
import warnings
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cache
from importlib.util import resolve_name
from pathlib import Path
from typing import TypeGuard

IMPORTERS = ("import_module", "__import__")
FILE_LOADERS = ("spec_from_file_location", "SourceFileLoader", "run_path", "run_module")
PATH_EDITS = ("sys.path.insert", "sys.path.append", "sys.path.extend")
STAR = "**"  # of `from package import *`, which imports submodules only if the package has __all__


class Imports:
    """The imports of a file, followed through the project's modules, wherever in a file they appear.

    Args:
        start: A file that is run by its path, or a module's dotted name.

    Attributes:
        file: That of `start`; None for a module outside the project.
        files: The other files, by their paths below the folders that they are imported from.
        unresolved: FILE:LINE of each import whose target is known only when it runs.
    """

    def __init__(self, start: Path | str):
        self.files: dict[str, Path] = {}
        self.unresolved: list[str] = []
        self.file = start.resolve() if isinstance(start, Path) else None
        # A rank's sys.path, in order. This process's own may have more, such as the folder of its script.
        self._first = [Path(entry) for entry in ["", *os.environ.get("PYTHONPATH", "").split(os.pathsep)]]
        libraries = [path for path in map(Path, sys.path) if _is_library(path)]
        editable = [folder for folder in _editable_folders(libraries) if folder.is_relative_to(Path.cwd())]
        self._folders = [*self._first, *libraries, *editable]
        self._inserted: list[Path] = []  # each may come first in sys.path
        if self.file is not None:
            self._folders.append(self.file.parent)
            self._scan(self.file, "")
        else:
            self._follow(str(start))
            stem = str(start).replace(".", "/")
            self.file = self.files.pop(f"{stem}/__init__.py", None) or self.files.pop(f"{stem}.py", None)

    def _scan(self, file: Path, package: str) -> None:
        try:
            names, calls = _parse(file.read_bytes())
        except OSError, SyntaxError, ValueError, RecursionError:  # reported when it is imported
            return
        path_edits = [call for name, call in calls if name in PATH_EDITS]
        for call in path_edits:
            folders = self._inserted if ast.unparse(call.func) == "sys.path.insert" else self._folders
            folders += [folder for folder in _added_folders(call, file) if folder not in folders]
        for name in names:
            with suppress(ImportError):  # a relative import outside a package
                if not self._follow(resolve_name(name, package)) and path_edits:
                    self.unresolved.append(f"{file}:{path_edits[0].lineno}")
        for name, call in calls:
            function = name.rpartition(".")[2]
            if function in FILE_LOADERS or (function in IMPORTERS and not self._follow_call(call, package)):
                self.unresolved.append(f"{file}:{call.lineno}")

    def _follow_call(self, call: ast.Call, package: str) -> bool:
        """Follow import_module("a.b"), or every module of `a` for f"a.{name}". Returns False for any other name."""
        argument = call.args[0] if call.args else None
        start = argument.values[0] if isinstance(argument, ast.JoinedStr) and argument.values else argument
        start = start.left if isinstance(start, ast.BinOp) and isinstance(start.op, ast.Add) else start
        if not _is_text(start):
            return False
        name = str(start.value) + ("" if start is argument else "*")
        anchors = [
            str(node.value) for node in ast.walk(call) if _is_text(node) and name.startswith(".") and node is not start
        ]
        with suppress(ImportError):
            self._follow(resolve_name(name, [*anchors, package][0]))
            return start is argument or "." in name
        return False

    def _follow(self, name: str) -> bool:
        """Add a module and its packages. Its last part may end in *. Returns whether its top-level name was found."""
        parts = name.split(".")
        if parts[0] in ("", "rlhf_cli") or parts[0].endswith("*"):
            return True
        if parts[0] in sys.stdlib_module_names:
            self._follow_in(parts, self._first)
            return True
        searches = [self._folders, *([folder] for folder in self._inserted)]
        found = [self._follow_in(parts, folders) for folders in searches]
        return any(found)

    def _follow_in(self, parts: list[str], folders: list[Path]) -> bool:
        """Follow a dotted name through these folders. Returns whether they hold its top-level name."""
        file = None
        for depth, part in enumerate(parts):
            if part == STAR and not _mentions_all(file):
                break
            if part.endswith("*"):
                self._follow_matches(".".join(parts[:depth]), part, folders)
                break
            file, folders = _find(part, folders)
            if file is None and not folders:
                return depth > 0
            if depth == 0 and file and _is_library(file.parents[len(folders)]):
                break
            folders = [folder for folder in folders if not _is_library(folder.parent)]  # parts of a namespace package
            if file:
                package = parts[: depth + 1] if folders else parts[:depth]
                self._add(file, package)
        return True

    def _follow_matches(self, package: str, pattern: str, folders: list[Path]) -> None:
        """Follow each module of a package whose name matches a pattern."""
        stems = {path.stem for folder in folders for path in folder.glob(pattern.replace(STAR, "*"))}
        for stem in sorted(stems):
            if "." not in stem:
                self._follow(f"{package}.{stem}".replace("*", ""))

    def _add(self, file: Path, package: list[str]) -> None:
        """Record a file of a package and follow its imports, unless it is recorded already."""
        key = "/".join([*package, file.name])
        while key in self.files:
            if file.samefile(self.files[key]):
                return
            key += "'"  # another module of this name, which may hide the first
        self.files[key] = file
        self._scan(file, ".".join(package))


def _mentions_all(file: Path | None) -> bool:
    """Return whether a module may define `__all__`."""
    return file is not None and os.access(file, os.R_OK) and b"__all__" in file.read_bytes()


@cache
def _parse(source: bytes) -> tuple[list[str], list[tuple[str, ast.Call]]]:
    """The names that import statements may mean as modules, and each call with the name of its function."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # of invalid escapes, which Python reports when it runs the file
        nodes = list(ast.walk(ast.parse(source)))
    names = [alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names]
    for node in nodes:
        if isinstance(node, ast.ImportFrom):
            prefix = "." * node.level + (f"{node.module}." if node.module else "")
            names += [prefix + alias.name.replace("*", STAR) for alias in node.names]
    return names, [(ast.unparse(node.func), node) for node in nodes if isinstance(node, ast.Call)]


def _find(name: str, folders: Sequence[Path]) -> tuple[Path | None, list[Path]]:
    """A module's file, and the folders of its submodules. A namespace package has only those."""
    for folder in folders:
        if os.path.isfile(folder / name / "__init__.py"):
            return folder / name / "__init__.py", [folder / name]
        if os.path.isfile(folder / f"{name}.py"):
            return folder / f"{name}.py", []
    return None, [folder / name for folder in folders if os.path.isdir(folder / name)]


def _editable_folders(libraries: Sequence[Path]) -> Iterator[Path]:
    """The folders that .pth files add to sys.path, and those that setuptools serves with a finder instead."""
    for file in (file for library in libraries for file in sorted(library.glob("*.pth"))):
        with suppress(OSError, ValueError):
            lines = [line.rstrip() for line in file.read_text(encoding="utf-8").splitlines()]
            yield from ((file.parent / line).resolve() for line in lines if line and os.path.isdir(file.parent / line))
    for name in sorted(name for name in list(sys.modules) if name.startswith("__editable___")):
        yield from (Path(place).resolve().parent for place in getattr(sys.modules[name], "MAPPING", {}).values())


def _added_folders(call: ast.Call, file: Path) -> Iterator[Path]:
    """The folders that an edit of sys.path may mean: its strings, joined to the working directory or a parent."""
    texts = sorted((node.lineno, node.col_offset, str(node.value)) for node in ast.walk(call) if _is_text(node))
    for start in (Path.cwd(), *file.absolute().parents[:3]):
        yield Path(os.path.normpath(start.joinpath(*(text for _, _, text in texts))))


def _is_text(node: ast.AST | None) -> TypeGuard[ast.Constant]:
    return isinstance(node, ast.Constant) and isinstance(node.value, str)


@cache
def _is_library(folder: Path) -> bool:
    return folder.name in ("site-packages", "dist-packages") or folder.is_relative_to(sysconfig.get_path("stdlib"))
