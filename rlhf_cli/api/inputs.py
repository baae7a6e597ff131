"""Replace the rows and functions in a config by files in RUN_DIR.inputs, from which the ranks read them.

The folder is beside the run directory, so that it stays when a changed run is set aside. Files are named after their
content, so that other content is another config and overwrites nothing.
"""

from __future__ import annotations

import copy
import dataclasses
import hashlib
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import cached_property, partial
from pathlib import Path
from typing import Any

from rlhf_cli.api.functions import as_source
from rlhf_cli.api.rows import DIGEST_LENGTH, is_rows, write_rows
from rlhf_cli.common.files import write_text
from rlhf_cli.common.presence import entries, exists, is_dir, is_file
from rlhf_cli.errors import ConfigError, Problem, require_local
from rlhf_cli.options.schema import STAGES
from rlhf_cli.options.schema.options import item_class, names_data, split_function, takes_function
from rlhf_cli.runs.directory import default_run_dir
from rlhf_cli.runs.stored_run import StoredRun
from rlhf_cli.runs.variables import strings

# Sets an option to a function in a file, given the file and the function's name.
Setter = Callable[[str, str], None]


@contextmanager
def with_files(config: Any) -> Iterator[Any]:
    """A copy of a config that names files. If the body rejects the request, the files are put back as they were."""
    with ExitStack() as undo:
        inputs = Inputs(config, undo)
        try:
            result = inputs.replaced()
        except OSError as error:
            problem = f"the rows and functions of the run cannot be stored in {inputs.folder}: {error}"
            raise ConfigError(Problem("run_dir", f"{problem}; use another run_dir")) from None
        try:
            yield result
        except BaseException as error:
            if not isinstance(error, ConfigError):
                undo.pop_all()
            raise
        undo.pop_all()


class Inputs:
    """The rows and functions of one request. `undo` collects the steps that revert its writes."""

    def __init__(self, config: Any, undo: ExitStack):
        self.config = config
        self.undo = undo
        self.functions: dict[str, Callable[..., Any]] = {}
        self.setters: dict[str, Setter] = {}

    @cached_property
    def run_dir(self) -> Path:
        given = self.config.run_dir
        if given and not isinstance(given, str | os.PathLike):
            raise ConfigError(Problem("run_dir", f"got {given!r}; allowed: a path"))
        require_local("run_dir", given)
        return Path(given).expanduser() if given else default_run_dir(self.config.stage, None)

    @cached_property
    def folder(self) -> Path:
        folder = Path(f"{self.run_dir.resolve()}.inputs")
        for missing in [path for path in (folder, *folder.parents) if not exists(path)][::-1]:
            self.undo.callback(_remove_if_empty, missing)
        return folder

    def replaced(self) -> Any:
        config = self._section(self.config, "")
        if self.functions:
            text, names = as_source(self.functions)
            file = self._store_functions(text)
            for key, setter in self.setters.items():
                setter(str(file), names[key])
        if "folder" in vars(self) and not config.run_dir:
            config.run_dir = str(self.run_dir)
        return config

    # --- finding them

    def _section(self, original: Any, prefix: str) -> Any:
        section = copy.copy(original)
        values = vars(section)  # setattr would count as an assignment by the program
        for field in dataclasses.fields(section):
            key = f"{prefix}{field.name}"
            value = getattr(section, field.name)
            if names_data(field):
                values[field.name] = self._data(value, key)
            elif callable(value) and takes_function(field.type):
                self._add_function(key, value, partial(_set_option, section, field.name))
            elif callable(value) and field.name in ("function", "factory"):
                self._add_function(key, value, partial(_set_entry, values, field.name))
            elif dataclasses.is_dataclass(field.type) and dataclasses.is_dataclass(value):
                values[field.name] = self._section(value, f"{key}.")
            elif (item := item_class(field.type)) and hasattr(item, "function") and isinstance(value, list | tuple):
                values[field.name] = [self._entry(entry, f"{key}[{i}]") for i, entry in enumerate(value)]
        if getattr(section, "image_dir", "") is None and is_rows(original.path):
            # Relative image paths would start at the stored file. A file in eval_path must keep its own folder.
            others = getattr(original, "eval_path", None)
            section.image_dir = os.getcwd() if not others or is_rows(others) else None
        return section

    def _entry(self, entry: Any, key: str) -> Any:
        """A reward source or a tool."""
        if callable(entry):
            entry = {"function": entry}
        if dataclasses.is_dataclass(entry):
            section = self._section(entry, f"{key}.")
            if callable(section.function) and section.type == "model":  # the default
                section.type = "function"
            return section
        if isinstance(entry, Mapping) and callable(entry.get("function")):
            entry = {"type": "function", **entry}
            self._add_function(key, entry["function"], partial(_set_entry, entry, "function"))
        return entry

    def _add_function(self, key: str, function: Callable[..., Any], setter: Setter) -> None:
        self.functions[key] = function
        self.setters[key] = setter

    def _data(self, value: Any, key: str) -> Any:
        if value is None or isinstance(value, str | os.PathLike):
            return value
        if is_rows(value):
            return str(self._store_rows(value, key))
        if isinstance(value, list | tuple):
            return [self._data(entry, f"{key}[{index}]") for index, entry in enumerate(value)]
        allowed = "a path, a list of dicts, a datasets.Dataset (one split), or a list of these"
        raise ConfigError(Problem(key, f"got a value of type {type(value).__name__}; allowed: {allowed}"))

    # --- storing them

    def _store_rows(self, rows: Any, key: str) -> Path:
        self.folder.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix=".", dir=self.folder) as scratch:
            written = write_rows(rows, key, Path(scratch))
            path = self.folder / written.name
            if not exists(path):
                self.undo.callback(_remove, path)
            if not is_dir(path):  # a file is replaced, in case it was edited
                written.replace(path)
        return path

    def _store_functions(self, text: str) -> Path:
        stored = self._stored_functions()
        if stored is not None and _holds(stored, text):
            return stored
        trains = STAGES[self.config.stage].trains
        if stored is not None and trains and self.config.resume == "edited":  # it accepts new code at the same path
            former = stored.read_text(encoding="utf-8")
            self._write(self.folder / f"replaced-{_digest(former)}.py", former)
            self._write(stored, text)
            return stored
        if stored is not None and self.config.resume not in ("redo", "never"):
            changed = f"the function, or a value that it uses, differs from {stored}, which {self.run_dir} has used"
            edited = "resume=edited to resume with the new code, " if trains else ""
            advice = f"set {edited}resume=redo to start again, or another run_dir"
            raise ConfigError(Problem(", ".join(self.functions), f"{changed}; {advice}"))
        path = self._path_for(text)
        self._write(path, text)
        return path

    def _stored_functions(self) -> Path | None:
        """The file of functions that the run in the run directory uses, if there is one."""
        if not StoredRun.open(self.run_dir).has_progress:
            return None
        named = set(strings(StoredRun.open(self.run_dir).config).values())
        named |= {function.file for function in map(split_function, named) if function}
        return next((file for file in entries(self.folder, "functions-*.py") if str(file) in named), None)

    def _path_for(self, text: str) -> Path:
        """A file that has this text or does not exist. One that was edited no longer has the text of its name."""
        path = self.folder / f"functions-{_digest(text)}.py"
        while exists(path) and not _holds(path, text):
            path = path.with_stem(f"{path.stem}_")
        return path

    def _write(self, path: Path, text: str) -> None:
        if _holds(path, text):
            return
        if exists(path):
            self.undo.callback(write_text, path, path.read_text(encoding="utf-8"))
        else:
            self.undo.callback(_remove, path)
        self.folder.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix=".", dir=self.folder) as scratch:  # other nodes may write it too
            write_text(Path(scratch) / path.name, text)
            (Path(scratch) / path.name).replace(path)


def _set_option(section: Any, option: str, file: str, name: str) -> None:
    setattr(section, option, f"{file}:{name}")


def _set_entry(entry: dict[str, Any], option: str, file: str, name: str) -> None:
    entry.update({"path": file, option: name})


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:DIGEST_LENGTH]


def _holds(path: Path, text: str) -> bool:
    return is_file(path) and path.read_bytes() == text.encode()


def _remove(path: Path) -> None:
    if is_dir(path):
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


def _remove_if_empty(folder: Path) -> None:
    with suppress(OSError):
        folder.rmdir()
