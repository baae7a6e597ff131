"""The cell of a table as user code gets it: a string that also acts as the number or boolean that it spells.

Releases up to 0.5.0 passed such cells as text and 0.6.0 as values, and code written for either keeps its results.
Cells exist only around calls of user code. Elsewhere, a row holds plain values, and the text of its cells under CELLS.
"""

from __future__ import annotations

import math
import operator
import re
from collections.abc import Callable, Mapping
from typing import Any

CELLS = "rlhf_cell_text"
NUMBER = re.compile(r"-?(0|[1-9][0-9]{0,17})(\.[0-9]+)?([eE][+-]?[0-9]{1,2})?")
TAG = "$cell"  # {TAG: [column, text]} stands for a cell in JSON

_conflicts: dict[str, str] = {}  # for each column, a warning that has not been taken yet


def scalar_of(text: str) -> bool | int | float | None:
    """Return the boolean or the number that a cell spells, or None. A code such as 007 is not a number."""
    text = text.strip()
    if len(text) <= len("false") and text.lower() in ("true", "false"):
        return text.lower() == "true"
    if found := NUMBER.fullmatch(text):
        return float(text) if found[2] or found[3] else int(text)
    return None


def take_conflicts() -> dict[str, str]:
    """Return the warnings since the last call, by column. A tool process sends them to its rank."""
    return {column: text for column in list(_conflicts) if (text := _conflicts.pop(column, None))}


class Cell(str):
    """A cell that is empty or a spreadsheet error, and the base of `ValueCell`.

    Attributes:
        text: The cell as a plain string.
        value: Its boolean or number, or None.
    """

    column: str
    text: str
    value: Any

    def __reduce_ex__(self, protocol: Any) -> tuple[Any, ...]:
        return make_cell, (self.column, self.text)

    def chosen(self, meaning: Any, use: str) -> Any:
        """Return the meaning for a use in which text and value differ, and record a warning."""
        _conflicts.setdefault(
            self.column,
            f"the table's column {self.column!r} has the cell {self.text!r}, which counts as {meaning!r} {use}. If your"
            " code expects text, set data.cell_types=text; if it expects numbers or booleans, data.cell_types=typed",
        )
        return meaning


def _unary(operation: Callable[..., Any]) -> Callable[..., Any]:
    def method(self: Cell, *arguments: Any) -> Any:
        return operation(self.value, *arguments)

    return method


def _binary(operation: Callable[[Any, Any], Any], is_reflected: bool = False) -> Callable[..., Any]:
    """Apply an operator to the text if the other operand is a string, and otherwise to the value."""

    def method(self: Cell, other: Any) -> Any:
        if type(other) is ValueCell:
            if operation is operator.add or (operation in ORDERINGS and _orders_differ(operation, self, other)):
                self.chosen(self.value, "when it is added to or compared with another cell")
            operands = (self.value, other.value)
        elif isinstance(other, str) and operation is not operator.mul:
            if operation is operator.mod and is_reflected:  # "%d" % cell
                return NotImplemented
            operands = (self.text, other)
        else:
            if operation is operator.mul and isinstance(other, int):
                self.chosen(self.value, "in a product")
            operands = (self.value, other)
        return operation(*(operands[::-1] if is_reflected else operands))

    return method


ORDERINGS = (operator.lt, operator.le, operator.gt, operator.ge)


def _orders_differ(operation: Callable[[Any, Any], Any], one: Cell, other: Cell) -> bool:
    return bool(operation(one.value, other.value) != operation(one.text, other.text))


class ValueCell(Cell):
    """A number or a boolean. It derives from `str`, since `re` and `in` accept nothing else as text."""

    def __new__(cls, given: Any) -> Any:
        """Return a plain value for `type(cell)(x)`, which `statistics` calls. Only `make_cell` creates cells."""
        return as_value(make_cell("", given)) if isinstance(given, str) else float(given)

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        """Make `isinstance` true for the value's type as well as for `str`."""
        return type(self.value)

    @property
    def lossless(self) -> Any:
        """The value, or the text if the value would be printed differently, as for the version 3.10."""
        return self.value if isinstance(self.value, bool) or repr(self.value) == self.text.strip() else self.text

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or name == "value":
            raise AttributeError(name)
        return getattr(self.value, name)

    def __eq__(self, other: object) -> Any:
        if type(other) is ValueCell:
            return self.lossless == other.lossless
        return (self.text if isinstance(other, str) else self.value) == other

    def __ne__(self, other: object) -> Any:
        return not self == other if isinstance(other, str) else self.value != other

    def __hash__(self) -> int:
        return hash(self.chosen(self.lossless, "in a set or as a key"))

    def __bool__(self) -> bool:
        return bool(self.value or self.chosen(False, "in a condition"))

    def __int__(self) -> int:
        is_float = isinstance(self.value, float)  # as text, it would raise ValueError
        return int(self.chosen(self.lossless, "in int()") if is_float else self.value)

    def __str__(self) -> str:
        shown = str(self.lossless)
        return shown if shown == self.text else str(self.chosen(shown, "as a string"))

    def __repr__(self) -> str:
        return repr(self.lossless)

    def __format__(self, spec: str) -> str:
        return format(self.value if spec and not spec.endswith("s") else str(self), spec)

    def __array_ufunc__(self, function: Any, method: str, *arguments: Any, **options: Any) -> Any:
        return getattr(function, method)(*map_cells(arguments, as_value), **map_cells(options, as_value))

    def __array_function__(self, function: Any, types: Any, arguments: Any, options: Any) -> Any:
        return function(*map_cells(arguments, as_value), **map_cells(options, as_value))

    __float__ = _unary(float)
    __index__ = _unary(operator.index)
    __round__ = _unary(round)
    __trunc__ = _unary(math.trunc)
    __abs__ = _unary(abs)
    __neg__ = _unary(operator.neg)
    __pos__ = _unary(operator.pos)
    __invert__ = _unary(operator.invert)
    __divmod__ = _binary(divmod)
    __rdivmod__ = _binary(divmod, is_reflected=True)
    __lt__, __le__, __gt__, __ge__ = map(_binary, ORDERINGS)


for _name in ("add", "sub", "mul", "truediv", "floordiv", "mod", "pow", "and", "or", "xor", "lshift", "rshift"):
    setattr(ValueCell, f"__{_name}__", _binary(getattr(operator, f"__{_name}__")))
    setattr(ValueCell, f"__r{_name}__", _binary(getattr(operator, f"__{_name}__"), is_reflected=True))


class CellList(list[Any]):
    """A column with cells, which NumPy would otherwise take for strings."""

    def __array__(self, dtype: Any = None, copy: Any = None) -> Any:
        import numpy as np

        def item(cell: Cell) -> Any:
            if dtype is not None:
                return cell.value if np.dtype(dtype).kind in "biuf" else cell
            return cell.chosen(cell.value, "in an array") if are_values else cell.text

        are_values = all(isinstance(entry, Cell) or not isinstance(entry, str) for entry in self)
        return np.array(map_cells(self, item), dtype)


def make_cell(column: str, text: str) -> Cell:
    value = scalar_of(text)
    cell: Cell = str.__new__(Cell if value is None else ValueCell, text)
    cell.column = column
    cell.text = text
    cell.value = value
    return cell


def as_value(cell: Cell) -> Any:
    """Return the number or the boolean of a cell, or its text if it has neither."""
    return cell.text if cell.value is None else cell.value


def with_cells(values: Mapping[str, Any], texts: Mapping[str, str], convert: Callable[[Cell], Any]) -> dict[str, Any]:
    """Return a row without CELLS, in which each column of `texts` is a converted cell."""
    names = (name for name in values if name != CELLS)
    return {name: convert(make_cell(name, texts[name])) if name in texts else values[name] for name in names}


def tagged(cell: Cell) -> dict[str, list[str]]:
    return {TAG: [cell.column, cell.text]}


def map_cells(value: Any, convert: Callable[[Cell], Any]) -> Any:
    """Convert the cells, tagged or not, in nested lists, tuples and dicts."""
    if isinstance(value, Cell):
        return convert(value)
    if type(value) is dict:
        if value.keys() == {TAG}:
            return convert(make_cell(*value[TAG]))
        return {key: map_cells(item, convert) for key, item in value.items()}
    if type(value) in (list, CellList, tuple):
        items = [map_cells(item, convert) for item in value]
        return tuple(items) if isinstance(value, tuple) else items
    return value
