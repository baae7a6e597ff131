"""Decide whether user code gets a column of booleans as plain values or as cells.

A plain boolean does not equal its text, and a cell is not `True` itself. Only the expressions that the column reaches
count, and the first match applies. Without a match, the code gets cells.

1. A test of identity, such as `flag is True` or `case True`, gives plain booleans.
2. A comparison with the string "true" or "false", in any case, gives cells.
3. NumPy, PyTorch, pandas, `dumps`, or an import that cannot be followed gives plain booleans, with a warning if the
   column is also compared with something that may be text.
4. So do `dump` and a request's `json=`, if the column is never compared.
"""

from __future__ import annotations

import ast
import sys
from collections.abc import Iterator
from enum import Enum, auto
from functools import cache
from pathlib import Path
from types import CodeType
from typing import Any

from rlhf_cli.common.user_code.cell_flow import CELL, READER, ROW, TEXT, Flow, Function, callee_and_args
from rlhf_cli.common.user_code.cells import Cell
from rlhf_cli.common.user_code.imports import Imports
from rlhf_cli.common.user_code.pinned import read_source

# Array libraries would take a mask of cells for indices, and json.dumps would write 1 for true.
TYPE_READERS = {"numpy", "torch", "pandas", "dumps"}


class Use(Enum):
    IDENTITY = auto()
    BOOLEAN_TEXT = auto()
    EXACT_TYPE = auto()
    EQUALITY = auto()
    MATH_VERIFY = auto()


def needs_plain_booleans(code: CodeType | None, column: str, environment: type = object) -> bool:
    """Return whether a function gets plain booleans in a column.

    Args:
        environment: The class of which the function is `reset`. Its public methods are called too.
    """
    uses = _uses_in(code, column, environment)
    return Use.IDENTITY in uses or uses - {Use.EQUALITY} == {Use.EXACT_TYPE}


def boolean_for(code: CodeType | None, cell: Cell, environment: type = object) -> Any:
    """Return a boolean cell as a function gets it, and record a conflict if the function may need both forms."""
    if _uses_in(code, cell.column, environment) == {Use.EXACT_TYPE, Use.EQUALITY}:
        return cell.in_conflict("and never equals text, because it may reach an array or JSON")
    return cell.value if needs_plain_booleans(code, cell.column, environment) else cell


def _uses_in(code: CodeType | None, column: str, environment: type) -> set[Use]:
    if code is None:
        return {Use.EXACT_TYPE}
    return _column_uses(code.co_filename, code.co_firstlineno, column, tuple(c.__name__ for c in environment.__mro__))


@cache
def _column_uses(file: str, line: int, column: str, classes: tuple[str, ...]) -> set[Use]:
    try:
        imports = Imports(Path(file))
        modules = [ast.parse(read_source(path)) for path in (Path(file), *imports.files.values())]
    except (OSError, SyntaxError, ValueError):  # generated code has no file
        return {Use.EXACT_TYPE}
    known = {*sys.stdlib_module_names, *(Path(part).stem for path in imports.files for part in path.split("/"))}

    def is_reader(name: str) -> bool:
        return name in TYPE_READERS or (bool(imports.unresolved) and name not in known)

    enclosing = [node for node in ast.walk(modules[0]) if isinstance(node, Function) and line in _lines(node)]
    entries = [function for function in enclosing if _lines(function).start == line]
    if not entries:
        return {Use.EXACT_TYPE}
    flow = Flow(modules, column, is_reader)
    others = [*enclosing, *_methods(modules, classes, entries[0])]
    reached = [node for entry in entries for node in flow.follow(entry, others)]
    nodes = [node for node in reached if flow.of(*ast.iter_child_nodes(node)) & {CELL, ROW}]
    uses = {use for node in nodes for use in _uses(flow, node)}
    is_only_sent = any(map(_writes_json, nodes)) and not any(isinstance(node, ast.Compare) for node in nodes)
    return uses | {Use.EXACT_TYPE} if is_only_sent else uses


def _writes_json(node: ast.AST) -> bool:
    match node:
        case ast.keyword(arg="json") | ast.Call(func=ast.Attribute(attr="dump")):
            return True
    return False


def _lines(function: Function) -> range:
    first = min(node.lineno for node in (function, *getattr(function, "decorator_list", ())))
    return range(first, (function.end_lineno or first) + 1)


def _methods(modules: list[ast.Module], classes: tuple[str, ...], entry: Function) -> Iterator[Function]:
    """Yield the methods that are called from outside: the constructor of the entry's class, and an environment's."""
    for node in (node for module in modules for node in ast.walk(module) if isinstance(node, ast.ClassDef)):
        for method in (each for each in node.body if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef)):
            is_constructor = method.name == "__init__" and (node.name in classes or entry in node.body)
            if is_constructor or (node.name in classes and not method.name.startswith("_")):
                yield method


def _uses(flow: Flow, node: ast.AST) -> Iterator[Use]:
    operands = flow.of(*ast.iter_child_nodes(node))
    match node:
        case ast.Compare(ops=[ast.Is() | ast.IsNot()], comparators=[other]):
            if ast.unparse(other) != "None":
                yield Use.IDENTITY
        case ast.Compare() | ast.Subscript() | ast.Call(func=ast.Attribute(attr="get" | "count")) if TEXT in operands:
            yield Use.BOOLEAN_TEXT
        case ast.Compare(ops=[ast.Eq() | ast.NotEq()], comparators=[other]) if not isinstance(other, ast.Constant):
            yield Use.EQUALITY
        case ast.Match(cases=cases):
            patterns = [part for case in cases for part in ast.walk(case.pattern)]
            if any(isinstance(part, ast.MatchSingleton) and part.value is not None for part in patterns):
                yield Use.IDENTITY
            if TEXT in flow.of(*patterns):
                yield Use.BOOLEAN_TEXT
        case ast.Call() if READER in flow.of(callee_and_args(node)[0]):
            yield Use.EXACT_TYPE
        case ast.Subscript() | ast.BinOp() | ast.AugAssign() if READER in operands:
            yield Use.EXACT_TYPE
