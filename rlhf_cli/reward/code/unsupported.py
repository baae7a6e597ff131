"""Reject the tests that a correct program would fail because it runs in another process than they do."""

from __future__ import annotations

import ast
import sys

from rlhf_cli.reward.code.names import imported_modules, is_installed
from rlhf_cli.reward.code.syntax import (
    BadTests,
    Function,
    calls,
    dotted,
    is_generator,
    last_name,
    names_bound,
    names_read,
    parameters,
)

ONE_PROCESS = "works only if the response runs in the process of the tests"
MODULES = {
    **dict.fromkeys(("subprocess", "multiprocessing"), "starts processes, which the sandbox does not allow"),
    **dict.fromkeys(("threading", "concurrent", "inspect", "pickle", "gc", "weakref", "tracemalloc"), ONE_PROCESS),
    **dict.fromkeys(("doctest", "logging", "pandas", "torch", "matplotlib", "freezegun"), ONE_PROCESS),
}
LIBRARY_FUNCTIONS = {
    **dict.fromkeys(("warns", "assertWarns", "assertWarnsRegex", "catch_warnings", "assertLogs"), ONE_PROCESS),
    **dict.fromkeys(("is_dataclass", "asdict", "astuple", "globals", "setenv", "delenv", "AsyncMock"), ONE_PROCESS),
    **dict.fromkeys(("gather", "create_task", "wait_for", "dict", "multiple"), ONE_PROCESS),
    **dict.fromkeys(("skipTest", "SkipTest", "skip", "xfail"), "lets a test end without a verdict"),
}
# The names above that count only with one of these before them.
QUALIFIED = {
    "dict": "patch",
    "multiple": "patch",
    "skip": "pytest",
    "xfail": "pytest",
    "gather": "asyncio",
    "create_task": "asyncio",
    "wait_for": "asyncio",
}
FUNCTION_INTERNALS = ("__code__", "__closure__", "FunctionType", "LambdaType")
FIXTURES = ("self", "cls", "request", "capsys", "monkeypatch", "subtests", "tmp_path", "tmpdir", "tmp_path_factory")
FILE_NAMES = ("open", "tempfile", "tmp_path", "tmpdir", "tmp_path_factory", "write_text", "makedirs", "mkdir")


def check_supported(tree: ast.Module, tested: set[str], has_scratch: bool) -> None:
    """Raise BadTests for a script that the sandbox cannot judge. `tested` are the names of the response."""
    for module, statement in imported_modules(tree):
        package = module.partition(".")[0]
        if (reason := MODULES.get(package)) and not _is_harmless(package, statement, tree):
            raise BadTests(f"its tests import {module}, which {reason}")
    for call in calls(tree):
        _check_call(call, tested)
    for node in ast.walk(tree):
        if action := _same_process_action(node, tested):
            raise BadTests(f"its tests {action}, which {ONE_PROCESS}")
        if not has_scratch and last_name(node) in FILE_NAMES:
            raise BadTests("its tests use files, which needs bubblewrap 0.7 or newer")


def _check_call(call: ast.Call, tested: set[str]) -> None:
    """Raise BadTests for an unsupported library function, and for a skip that depends on the response."""
    *owner, name = dotted(call.func).split(".")
    has_library_owner = name not in QUALIFIED or QUALIFIED[name] in owner[-1:]
    if name in LIBRARY_FUNCTIONS and has_library_owner and name not in tested:
        raise BadTests(f"its tests call {dotted(call.func)}, which {LIBRARY_FUNCTIONS[name]}")
    if name in ("skipIf", "skipUnless", "skipif") and names_read(call) & tested:
        raise BadTests("the response would decide whether one of its tests is skipped")


def _same_process_action(node: ast.AST, tested: set[str]) -> str | None:
    """Describe a node that needs the response in the process of the tests. Return None for any other."""
    match node:
        case ast.ClassDef():
            if bases := {dotted(base).partition(".")[0] for base in node.bases} & tested:
                return f"subclass {min(bases)} of the response"
        case ast.AsyncFor() | ast.AsyncWith():
            return "use async for or async with"
        case ast.Attribute() if dotted(node) == "os.environ":
            return "use os.environ"
        case ast.Attribute() if node.attr in FUNCTION_INTERNALS:
            return f"use {node.attr}"
    return None


def _is_harmless(package: str, statement: ast.Import | ast.ImportFrom, tree: ast.Module) -> bool:
    """Whether an import is unused, or used only as in `gc.collect()` and `logging.basicConfig(level=logging.INFO)`."""
    bound = names_bound(statement)
    if isinstance(statement, ast.Import):
        bound = {alias.asname or package for alias in statement.names if alias.name.partition(".")[0] == package}
    if not bound or package not in sys.stdlib_module_names:
        return False
    alone = [node for node in ast.walk(tree) if isinstance(node, ast.Expr) and names_read(node) <= bound]
    ignored = {child for node in alone for child in ast.walk(node)} if package in ("gc", "logging") else set()
    return not any(isinstance(node, ast.Name) and node.id in bound and node not in ignored for node in ast.walk(tree))


def check_test_function(function: Function, tree: ast.Module) -> None:
    """Raise BadTests if no test runner would run the body of this function."""
    if is_generator(function):
        raise BadTests(f"its test {function.name} is a generator")
    fixtures = _available_fixtures(tree)
    unknown = [name for name in parameters(function) if name not in fixtures]
    is_supplied = any(last_name(decorator) in ("patch", "object", "given") for decorator in function.decorator_list)
    if unknown and not is_supplied:
        raise BadTests(f"nothing calls its test {function.name}, and the fixture {unknown[0]!r} is not available")


def check_discarded_calls(tree: ast.Module, helpers: set[str]) -> None:
    """Raise BadTests if a statement calls one of these helpers and discards the generator or coroutine that it gets."""
    methods = {child for node in ast.walk(tree) if isinstance(node, ast.ClassDef) for child in node.body}
    definitions: dict[str, list[Function]] = {}
    for node in ast.walk(tree):
        if isinstance(node, Function) and node.name in helpers:
            callee = f"self.{node.name}" if node in methods else node.name
            definitions.setdefault(callee, []).append(node)
    deferred = {callee for callee, functions in definitions.items() if all(map(_defers_its_body, functions))}
    for node in ast.walk(tree):
        match node:
            case ast.Expr(ast.Call(func)) if dotted(func) in deferred:
                raise BadTests(f"nothing awaits or iterates over {dotted(func)}(), so its assertions never run")


def _defers_its_body(function: Function) -> bool:
    if function.decorator_list:  # a decorator may run it
        return False
    return isinstance(function, ast.AsyncFunctionDef) or is_generator(function)


def _available_fixtures(tree: ast.Module) -> set[str]:
    """Return the parameters that pytest can fill: its own fixtures, the script's, and the parametrized names."""
    fixtures = {node.name for node in ast.walk(tree) if isinstance(node, Function) and is_fixture(node)}
    for call in calls(tree):
        if last_name(call) in ("parametrize", "fixture"):
            fixtures |= _declared_names(call)
    return fixtures.union(FIXTURES)


def _declared_names(call: ast.Call) -> set[str]:
    """Return the names in a call such as `parametrize("a, b", ...)` or `fixture(name="a")`."""
    arguments = [*call.args[:1], *(keyword.value for keyword in call.keywords)]
    constants = [node.value for argument in arguments for node in ast.walk(argument) if isinstance(node, ast.Constant)]
    return {name.strip() for constant in constants for name in str(constant).split(",")}


def is_fixture(function: Function) -> bool:
    return any(last_name(decorator) == "fixture" for decorator in function.decorator_list)


def patched_attributes(tree: ast.Module, solution_modules: set[str]) -> list[tuple[str, str]]:
    """The attributes of libraries that the tests replace, as (owner, name). Raises BadTests for an unknown owner."""
    modules = {module for module, node in imported_modules(tree) if isinstance(node, ast.Import)}
    targets = []
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and dotted(node.value) in modules:
            targets.append(dotted(node))
        if not isinstance(node, ast.Call) or not node.args:
            continue
        if not dotted(node.func).endswith(("patch", "patch.object", "monkeypatch.setattr")):
            continue
        match node.args:
            case [ast.Constant(str(target)), *_] if "." in target:
                targets.append(target)
            case [module, ast.Constant(str(name)), *_] if dotted(module) in modules:
                targets.append(f"{dotted(module)}.{name}")
    patched = []
    for target in targets:
        owner, _, name = target.rpartition(".")
        package = owner.partition(".")[0]
        if package in solution_modules:
            continue
        if package == "__main__" or not is_installed(package):
            raise BadTests(f"its tests patch {target}; patch the response as `solution.{name}`")
        patched.append((owner, name))
    return patched
