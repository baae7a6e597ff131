"""Tell where the rows are in a JSON file that is a single value, and take them out of a table."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Literal

from rlhf_cli.data.parse.messages import READ_KEYS, is_conversation, is_message
from rlhf_cli.data.parse.unused_columns import may_hold_prompt
from rlhf_cli.data.read.streams import ReadOptions
from rlhf_cli.data.rows import TOOLS
from rlhf_cli.errors import DataError

# With any other key, such as `conversation_id`, the messages of a list may belong to several conversations.
MESSAGE_KEYS = {*READ_KEYS, "parts", "name", "tool_call_id", "refusal", "annotations", "timestamp"}
ROW_KEYS = {"tools", "contents"}  # columns of a row, besides the standard names, that hold lists of objects
WRAPPER_KEYS = {"data", "dataset", "rows", "records", "items", "examples", "samples", "train"}
TEXT_COLUMNS = {"text", "prompt", "instruction", "question", "query", "input", "chosen"}

# The values of `orient` in pandas' to_json and to_dict. "records" is a plain list, and "table" a wrapper around one.
TableLayout = Literal["columns", "index", "split", "list"]


def is_message_of_one_conversation(item: Any, is_first: bool, options: ReadOptions) -> bool:
    """Whether an item of the file's list is a message that neither starts another conversation nor is a row."""
    if not is_conversation([item]) or not item.keys() <= MESSAGE_KEYS or _known(item, options):
        return False
    return is_first or item.get("role", item.get("from")) != "system"


def row_lists(value: Mapping[str, Any], options: ReadOptions) -> list[str]:
    """Return the keys that hold lists of rows, as in `{"data": [...]}`; none if the object is itself a row.

    Only the first item of each list is looked at.
    """
    if isinstance(value.get("instances"), list):  # LMFlow
        return ["instances"]
    lists = {key: items for key, items in value.items() if isinstance(items, list) and items}
    if known := _known(value, options):  # {"conversations": [{"messages": ...}, ...]} is no row either
        is_wrapper = len(known) == 1 and known[0] in lists and _holds_conversation(lists[known[0]][0])
        return known if is_wrapper else []
    # Items such as {"user": ..., "assistant": ...} may be unrelated, so they are never joined into a conversation.
    if any(is_conversation(items) and is_message(items[0]) for key, items in lists.items() if key not in WRAPPER_KEYS):
        return []
    keys = [key for key, items in lists.items() if key not in ROW_KEYS and _is_row(items[0])]
    # {"problem": "...", "tests": [{"input": ..., "output": ...}]} is one row.
    return [] if other_content(value, keys) and WRAPPER_KEYS.isdisjoint(keys) else keys


def other_content(value: Mapping[str, Any], keys: list[str]) -> list[str]:
    """Return the keys of an object, other than `keys`, that hold tools or text rather than metadata."""
    others = {key: item for key, item in value.items() if key not in keys and item}
    return [key for key, item in others.items() if key == TOOLS or may_hold_prompt(key, item)]


def table_layout(value: Mapping[str, Any], options: ReadOptions) -> TableLayout | None:
    """Return how an object holds a table, or None if it is not one. Only the first item of each list is looked at."""
    if not value:
        return None
    if {"columns", "data"} <= value.keys() <= {"columns", "index", "data"}:
        return "split" if _is_split_table(value) else None
    if all(isinstance(inner, dict) and inner for inner in value.values()):
        return _nested_layout(value, options)
    if _are_column_lists(value, options):
        return "list"
    return None


def _is_split_table(value: Mapping[str, Any]) -> bool:
    if not all(isinstance(items, list) for items in value.values()):
        return False
    return not value["data"] or isinstance(value["data"][0], list)


def _nested_layout(value: Mapping[str, dict[str, Any]], options: ReadOptions) -> TableLayout | None:
    """Tell whether the inner objects are columns keyed by row number, rows keyed by column name, or neither."""
    if all(key.isdecimal() for inner in value.values() for key in inner):
        return "columns"
    if not _known(value, options) and all(_known(inner, options) for inner in value.values()):
        return "index"
    return None


def _are_column_lists(value: Mapping[str, Any], options: ReadOptions) -> bool:
    """Tell whether each value is a whole column of a table, rather than a field of a single row."""
    if not all(isinstance(inner, list) and inner and not is_message(inner[0]) for inner in value.values()):
        return False
    # In a single row these columns are never lists of strings or of conversations.
    first_row = {key.strip().lower(): inner[0] for key, inner in value.items()}
    if any(isinstance(first_row.get(column), str) for column in TEXT_COLUMNS):
        return True
    return len(value) > 1 and any(is_conversation(first_row[key.strip().lower()]) for key in _known(value, options))


def table_values(table: dict[str, Any], layout: TableLayout, file: Path) -> Iterator[Any]:
    """Yield the rows of a table. Raises DataError if its columns differ in length."""
    if layout == "index":
        yield from table.values()
    elif layout == "columns":
        for index in dict.fromkeys(index for column in table.values() for index in column):
            yield {name: column.get(index) for name, column in table.items()}
    else:
        names = [str(name) for name in table["columns"]] if layout == "split" else list(table)
        lists = [names, *table["data"]] if layout == "split" else list(table.values())
        if not all(isinstance(items, list) and len(items) == len(lists[0]) for items in lists):
            advice = 'save one object per row (pandas: orient="records", lines=True)'
            raise DataError(f"{file}: looks like a table, but its lists differ in length; {advice}")
        for cells in table["data"] if layout == "split" else zip(*lists, strict=True):
            yield dict(zip(names, cells, strict=True))


def _known(value: Mapping[str, Any], options: ReadOptions) -> list[str]:
    """Return the keys that are column names: standard ones, or those that the options name."""
    columns = {name.partition(".")[0] for name in options.column_names} | options.column_names
    return [key for key in value if key.strip().lower() in columns]


def _is_row(item: Any) -> bool:
    return isinstance(item, dict) or is_conversation(item)


def _holds_conversation(item: Any) -> bool:
    if isinstance(item, dict):
        return any(is_conversation(item.get(key)) for key in ("messages", "conversations", "conversation"))
    return is_conversation(item)
