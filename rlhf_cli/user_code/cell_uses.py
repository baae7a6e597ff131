"""Decide whether user code gets plain booleans, since `bool` cannot be subclassed."""

from __future__ import annotations

import ast
from types import CodeType
from typing import Any

from rlhf_cli.user_code import code_of
from rlhf_cli.user_code.cells import CELLS, BooleanCell, Cell, with_cells
from rlhf_cli.user_code.pinned import read_source

ARRAY_LIBRARIES = {"np", "numpy", "torch", "pd", "pandas"}  # they would take a mask of cells for indices


def row_for(function: Any, row: dict[str, Any]) -> dict[str, Any]:
    """Return a row as an agent or an environment's `reset` gets it."""

    def convert(cell: Cell) -> Any:
        return cell.value if type(cell) is BooleanCell and needs_plain_booleans(code_of(function)) else cell

    texts = row.get(CELLS)
    return with_cells(row, texts, convert) if isinstance(texts, dict) else row


def needs_plain_booleans(code: CodeType | None) -> bool:
    """Return whether a function, its class or a helper in its file tests identity or uses an array library."""
    if code is None:
        return True
    try:
        statements = ast.parse(read_source(code.co_filename)).body
    except (OSError, SyntaxError, ValueError):  # generated code has no file
        return True
    helpers = {getattr(statement, "name", ""): statement for statement in statements}
    pending = [statement for statement in statements if (statement.end_lineno or 0) >= code.co_firstlineno][:1]
    while pending:
        for node in ast.walk(pending.pop()):
            match node:
                case ast.Compare(ops=[ast.Is() | ast.IsNot()], comparators=[other]) if ast.unparse(other) != "None":
                    return True
                case ast.MatchSingleton(value=bool()):
                    return True
                case ast.Name(id=name) if name in ARRAY_LIBRARIES:
                    return True
                case ast.Name(id=name) if name in helpers:
                    pending.append(helpers.pop(name))
    return False
