"""Find the definition of a function that is in memory, and the names that it uses."""

from __future__ import annotations
import __future__

import ast
import copy
import dis
import linecache
from collections.abc import Iterator
from types import CodeType, FunctionType
from typing import Any

Definition = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda


class NotStorable(Exception):
    """Why a value cannot be written as source code that behaves the same."""


def definition_of(function: FunctionType) -> Definition:
    """The syntax tree of a function, without decorators. It is checked to compile to the code that is in memory."""
    code = function.__code__
    flags = code.co_flags & __future__.annotations.compiler_flag
    linecache.checkcache(code.co_filename)
    text = "".join(linecache.getlines(code.co_filename, function.__globals__))
    if not text:
        raise NotStorable(f"Python has kept no source code of {code.co_name}, which is defined in {code.co_filename}")
    try:
        nodes = list(ast.walk(ast.parse(text)))
    except SyntaxError:
        nodes = []
    # A method call on an imported name compiles differently, but a notebook compiles each statement alone.
    imports = (
        [node for node in _module_level(nodes[0]) if isinstance(node, ast.Import | ast.ImportFrom)] if nodes else []
    )
    for node in nodes:
        if not isinstance(node, Definition):
            continue
        if min(part.lineno for part in (node, *getattr(node, "decorator_list", ()))) != code.co_firstlineno:
            continue
        found = copy.deepcopy(node)
        if not isinstance(found, ast.Lambda):
            found.decorator_list = []
        for before in ([], imports):
            if _behavior(compiled(found, code.co_freevars, before, flags)) == _behavior(code):
                return found
    raise NotStorable(f"{code.co_name} differs from its source in {code.co_filename}, which may have been edited since")


def _module_level(node: ast.AST) -> Iterator[ast.AST]:
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, Definition | ast.ClassDef) and getattr(child, "module", "") != "__future__":
            yield child
            yield from _module_level(child)


def compiled(node: Definition, closure: tuple[str, ...], imports: list[Any], flags: int = 0) -> CodeType:
    """The code of a definition that has these closure variables. Nothing is run."""
    module: Any = ast.parse(f"def outer({', '.join(closure)}): pass")
    outer = module.body[0]
    if isinstance(node, ast.Lambda):
        outer.body = [ast.Expr(node)]
    else:
        outer.body = [node] if node.name in closure else [ast.Global([node.name]), node]
    module.body = [*imports, outer]
    try:
        code = compile(ast.fix_missing_locations(module), "", "exec", flags, dont_inherit=True)
    except SyntaxError as error:
        raise NotStorable(error.msg) from None
    return _inner(_inner(code)[-1])[-1]


def _inner(code: CodeType) -> list[CodeType]:
    return [constant for constant in code.co_consts if isinstance(constant, CodeType)]


def _behavior(value: Any) -> Any:
    """What is compared of compiled code: everything but positions and qualified names."""
    if isinstance(value, CodeType):
        names = (value.co_name, value.co_names, value.co_varnames, value.co_freevars)
        return value.co_code, names, _behavior(value.co_consts)
    if isinstance(value, tuple):
        return [_behavior(entry) for entry in value]
    return value.rpartition("<locals>.")[2] if isinstance(value, str) else (type(value), value)


def operands(code: CodeType, *operations: str) -> list[str]:
    """The names on which a function, or one inside it, performs these bytecode operations."""
    own = [step.argval for step in dis.get_instructions(code) if step.opname in operations]
    return [*own, *(name for inner in _inner(code) for name in operands(inner, *operations))]


def attribute_chains(node: ast.AST, name: str) -> Iterator[list[str]]:
    """The attributes that follow each use of a name: ["path", "join"] for os.path.join, and [] for os alone."""
    chain: list[str] = []
    base = node
    while isinstance(base, ast.Attribute):
        chain.insert(0, base.attr)
        base = base.value
    if isinstance(base, ast.Name) and base.id == name:
        yield chain
    for child in ast.iter_child_nodes(base):
        yield from attribute_chains(child, name)


def reject_hidden_globals(node: Definition, code: CodeType) -> None:
    """Raise NotStorable if a function reaches its module's variables without naming them."""
    used = operands(code, "LOAD_GLOBAL")
    if "globals" in used or "__main__" in operands(code, "IMPORT_NAME"):
        raise NotStorable(f"{code.co_name} uses globals() or __main__, so the variables that it needs are unknown")
    calls = [part for part in ast.walk(node) if isinstance(part, ast.Call) and len(part.args) > 1]
    with_namespace = [getattr(call.func, "id", "") for call in calls]
    for name in ("eval", "exec"):
        if used.count(name) > with_namespace.count(name):
            raise NotStorable(f"{code.co_name} calls {name} on all global variables; use {name}(text, {{...}})")
