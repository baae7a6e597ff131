"""Import a user's reward function, loss or tool, await it, and describe its errors in one line."""

from __future__ import annotations

import asyncio
import importlib
import inspect
import multiprocessing
import os
import sys
import threading
import traceback
from collections.abc import Callable, Sequence
from functools import cache, partial
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any

from rlhf_cli.common.user_code.containment import ending_children
from rlhf_cli.common.user_code.pinned import compiled, read_source
from rlhf_cli.errors import ConfigError, Problem

MAX_CONCURRENT_CALLS = 32  # of an async function that scores one response per call


class LoadedFunction(str):
    """The dotted name of a function that this process has already, so that nothing is imported for it."""

    function: Callable[..., Any]

    @classmethod
    def of(cls, function: Callable[..., Any]) -> LoadedFunction:
        name = cls(f"{type(function).__module__}.{getattr(function, '__name__', type(function).__name__)}")
        name.function = function
        return name


def import_name(file: str | None, dotted_name: str, key: str, name_option: str, allows_mapping: bool = False) -> Any:
    """The function or class that a config names.

    Args:
        file: The value of the option `path`; None if the name starts with an importable module.
        key: The config section that has `path` and `name_option`, for messages.

    Raises:
        ConfigError: Also for whatever the module raises on import.
    """
    module_name, _, name = dotted_name.rpartition(".")
    path = None if file is None else Path(file).expanduser()
    option, what = (f"{key}.{name_option}", module_name) if path is None else (f"{key}.path", str(path))
    # Only a forked child has a file's module or a nested function. A grader may score another one's failure as 0.
    multiprocessing.set_start_method("fork", force=True)
    try:
        with ending_children():
            module = importlib.import_module(module_name) if path is None else _run_file(path, read_source(path))
            function = getattr(module, name, None)  # a lazy module imports now
    except SyntaxError as error:
        place = f"{error.filename}:{error.lineno}"
        raise ConfigError(Problem(option, f"{what} is not valid Python: {place}: {error.msg}")) from error
    except (Exception, SystemExit) as error:
        raise ConfigError(Problem(option, f"{what} cannot be imported: {describe_error(error, None)}")) from error
    if callable(function) or (allows_mapping and isinstance(function, dict)):
        return function
    functions = [n for n, v in vars(module).items() if callable(v) and inspect.getmodule(v) is module]
    listed = ", ".join(n for n in functions if n[0] != "_") or "(none)"
    about = f"{file or module.__name__} has no {name_option} {name!r}; its functions are {listed}"
    raise ConfigError(Problem(f"{key}.{name_option}", about))


def import_afresh(path: Path, name: str, key: str) -> Callable[..., Any]:
    """Run a file again, with the modules that it imports from its folder and from the working directory.

    Installed packages stay imported, also those of a virtual environment in either place.

    Raises:
        ConfigError: As `import_name`.
    """
    folders = [path.expanduser().resolve().parent, Path.cwd()]
    own_names = {entry.name.removesuffix(".py") for folder in folders for entry in folder.iterdir()} - {"rlhf_cli"}
    stale = []
    for module_name, module in list(sys.modules.items()):
        top = module_name.partition(".")[0]
        if top in own_names:
            places = [str(getattr(module, "__file__", "")), *getattr(module, "__path__", ())]  # a namespace has no file
            if any(place.startswith(str(folder / top)) for place in places for folder in folders):
                stale.append(module_name)
    for module_name in stale:  # only now, since a namespace package looks up its parent to list its paths
        del sys.modules[module_name]
    _run_file.cache_clear()
    try:
        return import_name(str(path), name, key, "function")
    except ConfigError as error:
        raise ConfigError([Problem(key, problem.message) for problem in error.problems]) from error


@cache
def _run_file(path: Path, code: bytes) -> ModuleType:
    """Run a file once per content, since it may load a model."""
    module = ModuleType(f"rlhf_reward_{path.stem}")  # the file may be named like a module of the standard library
    module.__file__ = str(path.absolute())
    sys.modules[module.__name__] = module  # dataclasses and pickle look a module up
    folder = str(path.resolve().parent)
    if folder not in sys.path:
        sys.path.append(folder)  # like a script, it may import the files next to it
    exec(compiled(code, str(path)), vars(module))
    return module


def code_of(function: Callable[..., Any]) -> CodeType | None:
    """The code of a function, a decorated or partial one, or a callable object."""
    while isinstance(function, partial):
        function = function.func
    function = inspect.unwrap(function)
    return getattr(function, "__code__", None) or getattr(type(function).__call__, "__code__", None)


def describe_error(error: BaseException, code: CodeType | None) -> str:
    """The error in one line, with the last line of the user's file in its traceback, or else the deepest line."""
    frames = traceback.extract_tb(error.__traceback__)
    own = [frame for frame in frames if code is not None and frame.filename == code.co_filename] or frames
    place = f" (in {own[-1].filename}:{own[-1].lineno})" if own else ""
    return f"{type(error).__name__}: {error}{place}"


def await_all(results: Sequence[Any], on_result: Callable[[], None]) -> list[Any]:
    """The results of calls to a function, awaited concurrently if it is async. Raises the first error among them."""
    if not any(map(inspect.isawaitable, results)):
        return list(results)

    async def await_one(result: Any, slots: asyncio.Semaphore) -> tuple[Any, BaseException | None]:
        async with slots:
            try:
                with ending_children():
                    return (await result if inspect.isawaitable(result) else result), None
            except (Exception, SystemExit) as error:  # SystemExit would stop the event loop
                return None, error
            finally:
                on_result()

    async def gather() -> list[tuple[Any, BaseException | None]]:
        slots = asyncio.Semaphore(MAX_CONCURRENT_CALLS)
        return await asyncio.gather(*(await_one(result, slots) for result in results))

    future = asyncio.run_coroutine_threadsafe(gather(), _event_loop(os.getpid()))
    try:
        outcomes = future.result()
    finally:
        future.cancel()  # if the wait was interrupted
    for _, error in outcomes:
        if error is not None:
            raise error
    return [value for value, _ in outcomes]


@cache
def _event_loop(pid: int) -> asyncio.AbstractEventLoop:
    """One loop per process: async clients and locks in a user's module are tied to the loop that first used them.

    It has its own thread, because the caller may be inside a running loop, as in a notebook.
    """
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, daemon=True).start()
    return loop
