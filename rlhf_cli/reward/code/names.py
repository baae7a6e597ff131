"""Decide which names in a test script are the response's.

In plain Python a program can redefine anything that its tests use. Here it supplies only what is being tested: never
`abs` in `abs(f(1) - 2) < 1e-6`, or `math` in `math.isclose(f(1), 2)`.
"""

from __future__ import annotations

import ast
import builtins
import re
import symtable
import sys
import sysconfig
from collections.abc import Iterator
from functools import cache
from importlib.machinery import PathFinder

from rlhf_cli.reward.code.sandboxed.namespace import OVERRIDABLE
from rlhf_cli.reward.code.syntax import BadTests, Function, calls, dotted, last_name, names_read

SOLUTION_MODULES = ("solution", "solutions", "main", "program", "response", "submission", "your_module", "my_module")
BUILTINS = {*vars(builtins), "exit", "quit"}
# What tests use without importing it, because the reference solution did.
USUAL_IMPORTS = {
    "np": "import numpy as np",
    "numpy": "import numpy",
    "pytest": "import pytest",
    "isclose": "from math import isclose",
    "fabs": "from math import fabs",
    "approx": "from pytest import approx",
    "allclose": "from numpy import allclose",
    "array_equal": "from numpy import array_equal",
    "deepcopy": "from copy import deepcopy",
    "Counter": "from collections import Counter",
}
# Modules whose names are also those of common variables and functions.
AMBIGUOUS_MODULES = ("array", "calendar", "code", "datetime", "parser", "queue", "stat", "string", "time", "token")


def free_names(source: str) -> set[str]:
    """The global names that a script reads and never binds, built-ins included."""
    read = set()
    bound = set()
    tables = [symtable.symtable(source, "tests", "exec")]
    for table in tables:
        tables += table.get_children()
        for symbol in table.get_symbols():
            if table is tables[0] or symbol.is_global():
                read |= {symbol.get_name()} if symbol.is_referenced() else set()
                bound |= {symbol.get_name()} if symbol.is_assigned() or symbol.is_imported() else set()
    return {name for name in read - bound if not name.startswith("__")}


def imported_modules(tree: ast.AST) -> Iterator[tuple[str, ast.Import | ast.ImportFrom]]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from ((alias.name, node) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield "." * node.level + (node.module or ""), node


def solution_modules(tree: ast.Module, prompt: str) -> set[str]:
    """The imported modules that stand for the response. Raises BadTests for a module that does not exist."""
    optional = {id(child) for node in ast.walk(tree) if isinstance(node, ast.Try) for child in node.body}
    found = set()
    for module, node in imported_modules(tree):
        package = module.partition(".")[0]
        if module in SOLUTION_MODULES or (not is_installed(package) and f"{module}.py" in prompt):
            found.add(module)
        elif not is_installed(package) and id(node) not in optional:
            raise BadTests(f"No module named {module!r}. Install it, or import the response as `solution`")
    return found


@cache
def is_installed(package: str) -> bool:
    in_library = package in sys.stdlib_module_names or package == "__main__"
    return in_library or bool(package and PathFinder.find_spec(package, [sysconfig.get_path("purelib")]))


def is_asked_for(name: str, prompt: str) -> bool:
    """Whether the prompt tells the policy to define this name."""
    verb = r"write|implement|define|create|function|class|called|named"
    pattern = rf"\b(?:def|class) {name}[(:]|\b(?i:{verb}) (?:(?:an? |the |your own )?`{name}[(`]|{name}\()"
    return bool(re.search(pattern, prompt))


def missing_imports(tree: ast.Module, names: set[str], prompt: str) -> dict[str, str]:
    """Return import statements for the free names that are libraries, by name."""
    imports = {}
    for name in sorted(names):
        if _is_used_as_standard_module(name, tree):
            imports[name] = f"import {name}"
        elif name in USUAL_IMPORTS and not _is_left_to_response(name, tree, prompt):
            imports[name] = USUAL_IMPORTS[name]
    return imports


def _is_used_as_standard_module(name: str, tree: ast.Module) -> bool:
    """Return whether the standard library has a module of this name, and the script only uses its attributes."""
    if name not in sys.stdlib_module_names:
        return False
    uses = [node for node in ast.walk(tree) if isinstance(node, ast.Name) and node.id == name]
    attributes = [node.attr for node in ast.walk(tree) if isinstance(node, ast.Attribute) and node.value in uses]
    if len(attributes) != len(uses):
        return False
    return name not in AMBIGUOUS_MODULES or all(_is_in_module(name, attribute) for attribute in attributes)


def _is_left_to_response(name: str, tree: ast.Module, prompt: str) -> bool:
    """Return whether the response must define this name, although it is one of `USUAL_IMPORTS`."""
    if name != "Counter":
        return is_asked_for(name, prompt)
    # A class of the policy may be called Counter, but then it is not built from the result of a function.
    is_built_empty = any(dotted(call.func) == name and not call.args for call in calls(tree))
    return is_built_empty or name in prompt


def _is_in_module(module: str, attribute: str) -> bool:
    return hasattr(__import__(module), attribute)


def is_assertion(node: ast.AST) -> bool:
    """Whether a node can fail a test by itself."""
    if not isinstance(node, ast.Call):
        return isinstance(node, ast.Assert | ast.Raise)
    return last_name(node).startswith("assert") or last_name(node) in ("raises", "fail") or is_exit(node)


def is_exit(call: ast.Call) -> bool:
    return dotted(call.func) in ("exit", "quit", "sys.exit")


def dependent_names(tree: ast.Module, names: set[str]) -> set[str]:
    """These names, and the variables, parameters and functions of the script whose values may come from them."""
    functions = {node.name: node for node in ast.walk(tree) if isinstance(node, Function)}
    flows = []  # if any of the first names is dependent, so are all of the second
    for node in ast.walk(tree):
        if isinstance(node, ast.Assign | ast.AnnAssign | ast.AugAssign | ast.NamedExpr | ast.withitem):
            flows.append((_variables(node), _variables(node, ast.Store)))
        elif isinstance(node, ast.For | ast.comprehension):
            flows.append((_variables(node.iter), _variables(node.target, ast.Store)))
        elif isinstance(node, Function):
            flows.append((_variables(node), {node.name}))
        elif isinstance(node, ast.Call):
            arguments = [*node.args, *(keyword.value for keyword in node.keywords)]
            passed = {name for argument in arguments for name in _variables(argument)}
            if last_name(node) in functions:
                flows.append((passed, {argument.arg for argument in functions[last_name(node)].args.args} - {"self"}))
            else:  # a call may change its arguments and its object
                changed = {dotted(value) for value in (*arguments, getattr(node.func, "value", node))}
                flows.append((_variables(node.func), changed - BUILTINS - {"", "self"}))
                flows.append((passed, {dotted(getattr(node.func, "value", node))} - {"", "self", "pytest"}))
    dependent = set(names)
    while more := {name for sources, targets in flows if sources & dependent for name in targets} - dependent:
        dependent |= more
    return dependent


def _variables(node: ast.AST, context: type = ast.Load) -> set[str]:
    """Names and dotted names such as `self.stack`."""
    kinds = (ast.Name, ast.Attribute)
    return {dotted(child) for child in ast.walk(node) if isinstance(child, kinds) and isinstance(child.ctx, context)}


def mark_tested_builtins(tree: ast.Module, free: set[str], tested: set[str], prompt: str) -> set[str]:
    """Let the response replace a built-in in assertions that would otherwise not involve the response at all.

    Args:
        free: The built-ins that the script does not redefine.
        tested: The names that are known to be the response's.

    Returns:
        The names of those built-ins.
    """
    dependent = dependent_names(tree, tested)
    assignments = [node for node in ast.walk(tree) if isinstance(node, ast.Assign)]
    marked: set[ast.Name] = set()
    for assertion in filter(is_assertion, ast.walk(tree)):
        if isinstance(assertion, ast.Raise) or _variables(assertion) & dependent:
            continue
        inputs = [node for node in assignments if _variables(node, ast.Store) & names_read(assertion)]
        marked.update(_innermost_callees(_candidate_calls([assertion, *inputs], free, prompt)))
    names = {name.id for name in marked}
    for name in marked:
        name.id += OVERRIDABLE
    return names


def _candidate_calls(nodes: list[ast.AST], free: set[str], prompt: str) -> list[ast.Call]:
    """Return the calls of built-ins that may be under test: those that the prompt mentions, or else all but `range`."""
    builtin_calls = [call for node in nodes for call in calls(node) if dotted(call.func) in free and not is_exit(call)]
    mentioned = [call for call in builtin_calls if re.search(rf"\b{dotted(call.func)}\b", prompt)]
    return mentioned or [call for call in builtin_calls if dotted(call.func) != "range"]


def _innermost_callees(candidates: list[ast.Call]) -> Iterator[ast.Name]:
    """Yield the function of each call that contains no other: in `abs(pow(2, 0.5) - 1.41)`, only `pow` is tested."""
    for call in candidates:
        if not any(inner is not call and inner in candidates for inner in calls(call)):
            assert isinstance(call.func, ast.Name)
            yield call.func
