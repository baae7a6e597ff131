"""The cell of a table as user code gets it: it has its column's type, and also acts as its text or its value.

Releases up to 0.5.0 passed all cells as text. Release 0.6.0 passed the column's type, which decides every conflict.
Cells exist only around calls of user code. Elsewhere, a row holds plain values, and the text of its cells under CELLS.

This exists only for released code under `data.cell_types=auto`. Teach it no new case: new code sets `text` or `typed`.
"""

from __future__ import annotations

import operator
import re
import sys
from collections.abc import Callable, Mapping
from numbers import Number
from typing import Any

from yaml.representer import Representer, SafeRepresenter

CELLS = "rlhf_cell_text"
NUMBER = re.compile(r"-?(0|[1-9][0-9]{0,17})(\.[0-9]+)?([eE][+-]?[0-9]{1,2})?")
TAG = "$cell"  # {TAG: [column, text, is_text]} stands for a cell in JSON
IN_CONDITION = "in a condition"
IN_PRODUCT = "in a product"

_conflicts: dict[str, str] = {}  # for each column, a warning that has not been taken yet
_computed: set[str] = set()  # the columns with a conflict in a condition or an operator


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


def take_computed_columns() -> set[str]:
    """Return the columns that had a conflict in a condition or an operator since the last call."""
    columns = _computed.copy()
    _computed.difference_update(columns)
    return columns


class CellType(type):
    """Makes `type(cell) == int` and `type(cell) in {int}` true for a cell that derives from `int`."""

    def _plain_type(cls) -> type:
        if cls is Cell:
            return cls
        return bool if cls is BooleanCell else cls.__bases__[-1]

    def __eq__(cls, other: object) -> bool:
        # abc caches its answers by type, so a cell's length would make every int `Sized`.
        is_abc_cache = sys._getframe(1).f_globals.get("__name__") == "abc"
        return other is cls or (other is cls._plain_type() and not is_abc_cache)

    def __hash__(cls) -> int:
        return object.__hash__(cls._plain_type())


class Cell(metaclass=CellType):
    """A number or a boolean that equals both its text and its value. Only `make_cell` creates cells.

    Attributes:
        plain: The text or the value, whichever the cell's class derives from.
    """

    column: str
    text: str
    value: Any
    plain: Any

    def __new__(cls, given: Any) -> Any:
        """Return a plain value for `type(cell)(x)`, which `statistics` calls."""
        return cls.__bases__[-1](given)

    def __reduce_ex__(self, protocol: Any) -> tuple[Any, ...]:
        return make_cell, (self.column, self.text, isinstance(self, str))

    def in_conflict(self, use: str) -> Any:
        """Return the plain cell for a use in which text and value differ, and record a warning."""
        if use in (IN_CONDITION, IN_PRODUCT):
            _computed.add(self.column)
        _conflicts.setdefault(
            self.column,
            f"the table's column {self.column!r} has the cell {self.text!r}, which counts as {self.plain!r} {use}. If"
            " your code expects text, set data.cell_types=text; if it expects numbers or booleans, set"
            " data.cell_types=typed, and give the column one kind of value",
        )
        return self.plain

    def __hash__(self) -> int:
        return hash(self.in_conflict("in a set or as a key"))

    def __bool__(self) -> bool:
        return bool(self.value or self.in_conflict(IN_CONDITION))

    def __len__(self) -> int:
        return len(self.text)

    def __str__(self) -> str:
        return self.text if str(self.plain) == self.text else str(self.in_conflict("as a string"))

    def __repr__(self) -> str:
        return repr(self.plain)

    def __format__(self, spec: str) -> str:
        try:
            return format(self.plain, spec) if spec else str(self)
        except ValueError:
            return format(self.value if isinstance(self, str) else self.text, spec)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or not hasattr(str, name):
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
        return getattr(self.text, name)


# Numbers have no `__getitem__`, since `torch.tensor` would take them for sequences.
class IntCell(Cell, int):
    pass


class FloatCell(Cell, float):
    pass


class BooleanCell(Cell, int):
    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        """Make `isinstance(cell, bool)` true."""
        return bool


class TextCell(Cell, str):
    def __int__(self) -> int:
        return int(self.text)

    def __float__(self) -> float:
        return float(self.text)

    def __index__(self) -> int:
        return operator.index(self.value)

    def __round__(self, digits: int | None = None) -> Any:
        return round(self.value, digits)

    def __abs__(self) -> Any:
        return abs(self.value)

    def __neg__(self) -> Any:
        return -self.value


COMPARISONS = ("eq", "ne", "lt", "le", "gt", "ge")
ARITHMETIC = ("add", "sub", "mul", "truediv", "floordiv", "mod", "pow", "and", "or", "xor")


def _operands(name: str, cell: Cell, other: Any) -> tuple[Any, Any]:
    """Choose the text beside a string, the value beside a number, and the column's type where both would work."""
    suits_text = name == "add" or name in COMPARISONS
    if isinstance(other, Cell):
        if not suits_text or isinstance(cell, str) != isinstance(other, str):
            return cell.value, other.value
        operation = getattr(operator, name)
        if operation(cell.text, other.text) != operation(cell.value, other.value):
            cell.in_conflict("when it is added to or compared with another cell")
            _computed.update((cell.column, other.column))
        return cell.plain, other.plain
    if isinstance(other, str):
        return (cell.text if suits_text else cell.value), other
    if name == "mul" and isinstance(other, int):
        return cell.in_conflict(IN_PRODUCT), other
    return (cell.value if isinstance(other, Number) or not suits_text else cell.plain), other


def _operator(name: str, is_reflected: bool = False) -> Callable[[Cell, Any], Any]:
    operation = getattr(operator, f"__{name}__")

    def method(self: Cell, other: Any, modulus: Any = None) -> Any:
        if modulus is not None:
            base, exponent = (other, self) if is_reflected else (self, other)
            return pow(*map_cells((base, exponent, modulus), as_value))
        if name == "mod" and is_reflected and isinstance(other, str):  # "%d" % cell
            return NotImplemented
        operands = _operands(name, self, other)
        return operation(*(operands[::-1] if is_reflected else operands))

    return method


for _name in COMPARISONS + ARITHMETIC:
    setattr(Cell, f"__{_name}__", _operator(_name))
for _name in ARITHMETIC:
    setattr(Cell, f"__r{_name}__", _operator(_name, is_reflected=True))
for _representer in (SafeRepresenter, Representer):  # PyYAML does not accept subclasses of built-in types
    _representer.add_multi_representer(Cell, lambda dumper, cell: dumper.represent_data(cell.plain))


def make_cell(column: str, text: str, is_text: bool) -> Any:
    """Return a `Cell`. For an empty cell or a spreadsheet error, return its text or None."""
    value = scalar_of(text)
    plain = text if is_text else value
    if value is None:
        return plain
    kind: Any = {str: TextCell, bool: BooleanCell, int: IntCell, float: FloatCell}[type(plain)]
    cell = kind.__bases__[-1].__new__(kind, plain)
    vars(cell).update(column=column, text=text, value=value, plain=plain)
    return cell


def as_value(cell: Cell) -> Any:
    return cell.value


def with_cells(
    values: Mapping[str, Any], texts: Mapping[str, str], convert: Callable[[Cell], Any], as_text: bool = False
) -> dict[str, Any]:
    """Return a row without CELLS, in which each column of `texts` is a converted cell."""
    row = {name: value for name, value in values.items() if name != CELLS}
    for name in row.keys() & texts.keys():
        row[name] = map_cells(make_cell(name, texts[name], as_text or isinstance(row[name], str)), convert)
    return row


def tagged(cell: Cell) -> dict[str, list[Any]]:
    return {TAG: [cell.column, cell.text, isinstance(cell, str)]}


def map_cells(value: Any, convert: Callable[[Cell], Any]) -> Any:
    """Convert the cells, tagged or not, in nested lists, tuples and dicts."""
    if isinstance(value, Cell):
        return convert(value)
    if type(value) is dict:
        if value.keys() == {TAG}:
            return convert(make_cell(*value[TAG]))
        return {key: map_cells(item, convert) for key, item in value.items()}
    if type(value) in (list, tuple):
        items = [map_cells(item, convert) for item in value]
        return tuple(items) if isinstance(value, tuple) else items
    return value
