"""Remove the nulls that Arrow adds to give all objects of a column the same keys.

Only structs are padded, so a null within Arrow's type JSON is real. Only what a chat template renders is changed:
reward functions may rely on the keys of other objects, and on a message's own keys, whose nulls the parser ignores.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any

from rlhf_cli.data.parse.messages import is_conversation
from rlhf_cli.data.rows import TOOLS

TOOL_NAMES = frozenset({TOOLS, "functions", "toolconfig"})

Values = dict[str, Any]


def padding_remover(schema: Any, tool_names: Collection[str]) -> Callable[[Values], Values]:
    """Return a function for the rows of a table with this Arrow schema.

    Args:
        tool_names: The lowercase names of the columns and fields that hold tools.
    """
    kinds = {column.name: column.type for column in schema if "struct<" in str(column.type)}

    def clean(value: Any, kind: Any, name: str) -> Any:
        if name.strip().lower() in tool_names:
            return _without_padding(value, kind)
        if _is_list(value, kind):
            return [clean(item, kind.value_type, name) for item in value]
        if not _is_struct(value, kind):
            return value
        if is_conversation([value]):
            return {key: _without_padding(item, kind.field(key).type) for key, item in value.items()}
        return {key: clean(item, kind.field(key).type, key) for key, item in value.items()}

    return lambda row: row | {name: clean(row[name], kind, name) for name, kind in kinds.items()}


def _without_padding(value: Any, kind: Any) -> Any:
    if _is_struct(value, kind):
        return {key: _without_padding(item, kind.field(key).type) for key, item in value.items() if item is not None}
    return [_without_padding(item, kind.value_type) for item in value] if _is_list(value, kind) else value


def _is_struct(value: Any, kind: Any) -> bool:
    return isinstance(value, dict) and kind.num_fields > 0


def _is_list(value: Any, kind: Any) -> bool:
    return isinstance(value, list) and hasattr(kind, "value_type")
