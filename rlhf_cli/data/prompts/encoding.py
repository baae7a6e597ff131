"""Encode a parsed row as JSON that restores the exact type of every value, such as the bytes and dates of Parquet."""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from collections.abc import Callable, Mapping
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

import numpy as np

from rlhf_cli.data import rows
from rlhf_cli.data.images import ImagePath, ImageRef
from rlhf_cli.data.prompts.sequence import Reply
from rlhf_cli.errors import DataError

TAG = "$"  # {TAG: [name of the type, *arguments]} stands for a value that JSON lacks
JSON_SCALARS = frozenset({str, int, float, bool, type(None)})

# For each type: from a value to its arguments, and from the arguments to the value.
CODECS: dict[type, tuple[Callable[[Any], Any], Callable[..., Any]]] = {
    dict: (dict.items, lambda *items: dict(items)),
    tuple: (iter, lambda *items: items),
    bytes: (lambda value: [b64encode(value).decode()], b64decode),
    date: (lambda value: [value.isoformat()], date.fromisoformat),
    time: (lambda value: [value.isoformat()], time.fromisoformat),
    timedelta: (lambda value: [value.days, value.seconds, value.microseconds], timedelta),
    Decimal: (lambda value: [str(value)], Decimal),
    UUID: (lambda value: [str(value)], UUID),
    np.float16: (lambda value: [float(value)], np.float16),
    Reply: (lambda value: [str(value)], Reply),
    ImageRef: (lambda value: [value.digest, value.path], ImageRef),
    ImagePath: (lambda value: [value.image], ImagePath),
    rows.PlacedImage: (iter, rows.PlacedImage),
    rows.Message: (lambda value: value[:2] if value == rows.Message(*value[:2]) else value, rows.Message),
}
CONSTRUCTORS = {kind.__name__: construct for kind, (_, construct) in CODECS.items()}


class UnknownType(Exception):
    """Its argument is the name of the type."""


def encode(value: Any, source: str) -> bytes:
    """Raises DataError, naming the row at `source`, for a value of a type that cannot be restored."""
    try:
        tagged = _tagged(value)
    except UnknownType as error:
        raise DataError(f"{source}: a column holds a {error}, which cannot be stored; remove it") from None
    # JSON's escapes would join two lone surrogates into one character.
    return json.dumps(tagged, ensure_ascii=False, separators=(",", ":")).encode("utf-8", "surrogatepass")


def decode(record: bytes) -> Any:
    return json.loads(record.decode("utf-8", "surrogatepass"), object_hook=_untagged)


def encode_row(row: rows.TrainingRow) -> bytes:
    """Encode what a parsed row adds to its `original_row`."""
    original = rows.original_row(row.columns)
    own = {name: value for name, value in row.columns.items() if name not in original or original[name] is not value}
    content = [row.text, 0] if isinstance(row, rows.TextRow) else [list(row.messages), row.num_context]
    return encode([*content, row.source, list(row.columns), own], row.source)


def decode_row(record: bytes, original: Mapping[str, Any]) -> rows.TrainingRow:
    content, num_context, source, names, own = decode(record)
    columns = rows.RowColumns({name: own[name] if name in own else original[name] for name in names}, original)
    if isinstance(content, str):
        return rows.TextRow(content, source, columns)
    return rows.DialogueRow(tuple(content), source, columns, num_context)


def _tagged(value: Any) -> Any:
    kind = type(value)
    if kind in JSON_SCALARS:
        return value
    if kind is list:
        return list(map(_tagged, value))
    if kind is dict and TAG not in value and all(type(key) is str for key in value):
        return dict(zip(value, map(_tagged, value.values()), strict=True))
    if kind in CODECS:
        return {TAG: [kind.__name__, *map(_tagged, CODECS[kind][0](value))]}
    return {TAG: _to_arrow(value)}


def _untagged(value: dict[str, Any]) -> Any:
    if TAG not in value:
        return value
    name, *arguments = value[TAG]
    return CONSTRUCTORS[name](*arguments) if name in CONSTRUCTORS else _from_arrow(name, *arguments)


def _to_arrow(value: Any) -> list[Any]:
    """Arrow chose the class of these values and of their time zones (pandas for nanoseconds), so it restores them."""
    import pyarrow

    if isinstance(value, pyarrow.MonthDayNano):
        return ["interval", list(value)]
    if isinstance(value, timedelta):
        return ["duration", pyarrow.scalar(value, pyarrow.duration("ns")).value]
    if isinstance(value, datetime):
        unit = "us" if type(value) is datetime else "ns"
        zone = "+00:00" if value.tzinfo is UTC else pyarrow.scalar(value).type.tz
        return ["timestamp", pyarrow.scalar(value, pyarrow.timestamp(unit, zone)).value, unit, zone]
    raise UnknownType(type(value).__name__)


def _from_arrow(name: str, value: Any, *unit_and_zone: str | None) -> Any:
    import pyarrow

    if name == "interval":
        return pyarrow.MonthDayNano(value)
    kind = pyarrow.duration("ns") if name == "duration" else pyarrow.timestamp(*unit_and_zone)
    return pyarrow.scalar(value, kind).as_py()
