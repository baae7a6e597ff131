"""Adapt to the uses of a cell that it cannot detect itself, by reading the user's code."""

from __future__ import annotations

import ast
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator
from functools import cache
from importlib import import_module
from pathlib import Path
from types import CodeType
from typing import Any

from rlhf_cli.common.user_code import code_of
from rlhf_cli.common.user_code.cell_booleans import TYPE_READERS, Use, boolean_for
from rlhf_cli.common.user_code.cells import CELLS, BooleanCell, Cell, with_cells
from rlhf_cli.common.user_code.imports import Imports
from rlhf_cli.common.user_code.pinned import read_source


def row_for(function: Any, row: dict[str, Any]) -> dict[str, Any]:
    """Return a row as an agent or an environment's `reset` gets it."""
    owner = type(getattr(function, "__self__", None))

    def convert(cell: Cell) -> Any:
        return boolean_for(code_of(function), cell, owner) if type(cell) is BooleanCell else cell

    texts = row.get(CELLS)
    if not isinstance(texts, dict):
        return row
    adapt_math_verify(code_of(function))
    return with_cells(row, texts, convert)


def had_plain_booleans(code: CodeType | None) -> bool:
    """Return whether a function got plain booleans in release 0.7.0, where any use in its files counted."""
    if code is None:
        return True
    for uses in _uses_by_scope(code.co_filename, code.co_firstlineno):
        if Use.IDENTITY in uses:
            return True
        if Use.BOOLEAN_TEXT in uses:
            return False
        if Use.EXACT_TYPE in uses:
            return True
    return False


def adapt_math_verify(code: CodeType | None) -> None:
    """Let `math_verify.parse` read a cell's text. Given a number, it hides its TypeError and finds no answer."""
    scopes = _uses_by_scope(code.co_filename, code.co_firstlineno) if code else ()
    if "math_verify" in sys.modules or any(Use.MATH_VERIFY in uses for uses in scopes):
        _wrap_math_parser()


@cache
def _wrap_math_parser() -> None:
    parser: Any = import_module("math_verify.parser")
    extract = parser.extract_target_from_pred  # the user's code may hold `parse` itself already

    def extract_from_text(pred: Any, *args: Any, **kwargs: Any) -> Any:
        return extract(pred.text if isinstance(pred, Cell) else pred, *args, **kwargs)

    parser.extract_target_from_pred = extract_from_text


@cache
def _uses_by_scope(file: str, line: int) -> tuple[set[Use], set[Use]]:
    """Return the uses in a function with the definitions that it names, and in its file with its local imports."""
    try:
        module = ast.parse(read_source(file))
        imports = Imports(Path(file))
        helpers = [ast.parse(read_source(path)) for path in imports.files.values()]
    except (OSError, SyntaxError, ValueError):  # generated code has no file
        return set(), {Use.EXACT_TYPE}
    everywhere = set(_uses(node for tree in (module, *helpers) for node in ast.walk(tree)))
    if imports.unresolved:
        everywhere.add(Use.EXACT_TYPE)
    return set(_uses(_reachable_nodes(module, line))), everywhere


def _reachable_nodes(module: ast.Module, line: int) -> Iterator[ast.AST]:
    definitions: dict[str, list[ast.AST]] = defaultdict(list)
    for statement in module.body:
        match statement:
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
                definitions[name].append(statement)
            case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
                definitions[name].append(statement)
            case ast.Import(names=aliases) | ast.ImportFrom(names=aliases):
                for alias in aliases:
                    name = alias.asname or alias.name.partition(".")[0]
                    definitions[name].append(alias if isinstance(statement, ast.Import) else statement)
    from_line: list[ast.AST] = [statement for statement in module.body if (statement.end_lineno or 0) >= line]
    pending = from_line[:1]
    while pending:
        for node in ast.walk(pending.pop()):
            yield node
            if isinstance(node, ast.Name):
                pending += definitions.pop(node.id, [])


def _uses(nodes: Iterable[ast.AST]) -> Iterator[Use]:
    for node in nodes:
        match node:
            case ast.Compare(ops=[ast.Is() | ast.IsNot()], comparators=[other]) if ast.unparse(other) != "None":
                yield Use.IDENTITY
            case ast.MatchSingleton(value=bool()):
                yield Use.IDENTITY
            case ast.Constant(value=str(text)) if text.lower() in ("true", "false"):
                yield Use.BOOLEAN_TEXT
            case ast.alias(name=name) | ast.ImportFrom(module=str(name)) | ast.Attribute(attr=name):
                root = name.partition(".")[0]
                if root in TYPE_READERS:
                    yield Use.EXACT_TYPE
                elif root == "math_verify":
                    yield Use.MATH_VERIFY
