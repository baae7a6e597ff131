"""Find the uses of a column that a `Cell` cannot intercept, such as `flag is True`, by reading the user's code."""

from __future__ import annotations

import ast
import inspect
import sys
import sysconfig
from collections.abc import Iterator
from functools import cached_property, lru_cache, partial
from types import CodeType, FunctionType, ModuleType, NoneType
from typing import Any

from rlhf_cli.user_code.cells import CELLS, Cell, with_cells
from rlhf_cli.user_code.pinned import read_source

# Functions that treat any string as text.
NEED_VALUES = {"dumps", "seed", "Random", "RandomState", "default_rng", "tensor", "as_tensor", "Series"}
NEED_NONE = {"isna", "isnull", "notna", "notnull"}
SCALARS = (bool, int, float)

Function = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda


class CellUses:
    """Passes a cell as a plain value where a function, an object's methods or their helpers need one."""

    def __init__(self, code: Any):
        self._code = code
        self._uses: dict[str, dict[type, str]] = {}

    def __call__(self, cell: Cell) -> Any:
        if cell.column not in self._uses:
            self._uses[cell.column] = dict(_plain_uses(self._nodes, cell.column))
        use = self._uses[cell.column].get(type(cell.value))
        return cell if use is None else cell.chosen(cell.value, f"because of `{use}`")

    @cached_property
    def _nodes(self) -> list[ast.AST]:
        return [node for code in _reachable(self._code) for tree in _definitions(code) for node in ast.walk(tree)]


def row_for(code: Any, row: dict[str, Any]) -> dict[str, Any]:
    """Return a row as an environment or an agent gets it."""
    texts = row.get(CELLS)
    return with_cells(row, texts, CellUses(code)) if isinstance(texts, dict) else row


def _reachable(start: Any) -> Iterator[CodeType]:
    """Yield the code of a callable or an object, and of the functions outside libraries that it refers to."""
    pending = [start]
    seen = {}
    package = str(getattr(getattr(start, "func", start), "__module__", "")).partition(".")[0]
    while pending:
        item = pending.pop()
        if id(item) in seen:
            continue
        seen[id(item)] = item
        if isinstance(item, partial):
            pending.append(item.func)
        elif inspect.ismethod(item):
            pending.append(item.__self__)
        elif isinstance(item, staticmethod | classmethod | property):
            pending.append(item.fget if isinstance(item, property) else item.__func__)
        elif not isinstance(item, type | FunctionType):
            pending.append(type(item))
        elif _is_library(str(item.__module__), package):
            continue
        elif isinstance(item, type):
            pending += [*vars(item).values(), *item.__bases__]
        else:
            yield item.__code__
            pending += _referred_to(item)


def _is_library(module: str, own_package: str) -> bool:
    package = module.partition(".")[0]
    if package in (*sys.stdlib_module_names, "rlhf_cli"):
        return True
    file = getattr(sys.modules.get(module), "__file__", None) or ""
    return package != own_package and file.startswith((sysconfig.get_path("purelib"), sysconfig.get_path("platlib")))


def _referred_to(function: FunctionType) -> Iterator[Any]:
    names = dict.fromkeys(_names_in(function.__code__))
    for value in map(function.__globals__.get, names):
        yield from map(vars(value).get, names) if isinstance(value, ModuleType) else [value]
    for variable in function.__closure__ or ():
        try:
            yield variable.cell_contents
        except ValueError:  # it was never assigned
            continue


def _names_in(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names_in(constant)


def _definitions(code: CodeType) -> Iterator[Function]:
    try:
        functions = _functions_in(read_source(code.co_filename))
    except (OSError, SyntaxError, ValueError):  # generated code has no file
        return
    for node in functions:
        if [*getattr(node, "decorator_list", ()), node][0].lineno == code.co_firstlineno:
            yield node


@lru_cache(maxsize=16)
def _functions_in(source: bytes) -> list[Function]:
    return [node for node in ast.walk(ast.parse(source)) if isinstance(node, Function)]


def _plain_uses(nodes: list[ast.AST], column: str) -> Iterator[tuple[type, str]]:
    """Yield each type of value that must be passed as it is, with the expression that needs it."""
    names = _aliases(nodes, column)
    for node in nodes:
        kinds: tuple[type, ...] = ()
        match node:
            case ast.Compare(left=ast.Call(func=ast.Name(id="type"), args=[value])) if _name(value) in names:
                kinds = SCALARS
            case ast.Compare(left=value, comparators=[ast.Constant(value=None)]):
                kinds = (NoneType,) if _name(value) in names else ()
            case ast.Compare(left=value, ops=[ast.Is() | ast.IsNot()], comparators=[other]):
                kinds = (bool,) if {_name(value), _name(other)} & names else ()
            case ast.Call(func=function, args=[value, *_]) if _name(function) in NEED_VALUES:
                kinds = SCALARS if _name(value) in names else ()
            case ast.Call(func=function, args=[value]) if _name(function) in NEED_NONE and _name(value) in names:
                kinds = (NoneType,)
        yield from ((kind, ast.unparse(node)) for kind in kinds)


def _aliases(nodes: list[ast.AST], column: str) -> set[str]:
    """Return the names of the variables and attributes that may hold the column or one of its cells."""
    functions = {node.name: node for node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)}
    bindings = [(name, _name(value)) for node in nodes for name, value in _bindings(node, functions) if name]
    names = {column, "labels"} if column == "label" else {column}  # OpenRLHF's name
    while new := {name for name, source in bindings if source in names} - names:
        names |= new
    return names


def _bindings(node: ast.AST, functions: dict[str, Any]) -> Iterator[tuple[str, ast.expr]]:
    match node:
        case ast.For(target=target, iter=value) | ast.comprehension(target=target, iter=value):
            yield from _unpacked(target, value)
        case ast.Assign(targets=[target, *_], value=value) | ast.AnnAssign(target=target, value=ast.expr() as value):
            yield from _unpacked(target, value)
        case ast.Call(func=ast.Name(id="map"), args=[function, *values]) | ast.Call(func=function, args=values):
            if called := functions.get(_name(function)):
                parameters = [parameter.arg for parameter in called.args.args if parameter.arg not in ("self", "cls")]
                yield from zip(parameters, values, strict=False)
                yield from ((keyword.arg or "", keyword.value) for keyword in node.keywords)


def _unpacked(target: ast.expr, value: ast.expr) -> Iterator[tuple[str, ast.expr]]:
    if not isinstance(target, ast.Tuple):
        yield _name(target), value
        return
    match value:
        case ast.Call(func=ast.Name(id="enumerate"), args=[inner, *_]):
            yield from _unpacked(target.elts[-1], inner)
        case ast.Call(func=ast.Name(id="zip"), args=values) | ast.Tuple(elts=values):
            for pair in zip(target.elts, values, strict=False):
                yield from _unpacked(*pair)


def _name(node: ast.expr) -> str:
    """Return "x" for `x`, `self.x`, `x[i]`, `row["x"]`, `row.get("x")` and `x or []`, and "" for anything else."""
    match node:
        case ast.Name(id=name) | ast.Attribute(attr=name) | ast.Subscript(slice=ast.Constant(value=str(name))):
            return name
        case ast.Call(func=ast.Attribute(attr="get" | "pop"), args=[ast.Constant(value=str(name)), *_]):
            return name
        case ast.Subscript(value=inner) | ast.ListComp(elt=inner) | ast.BoolOp(values=[inner, *_]):
            return _name(inner)
    return ""
