"""Restore the lists and objects of a row that a table, or a string column of Parquet, holds as text."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from typing import Any

from rlhf_cli.data.parse.fields import ALIASES, are_ranked, find_column, input_column
from rlhf_cli.data.parse.literals import LostContent, is_bracketed, parse_literal, without_nulls
from rlhf_cli.data.parse.nested_text import are_messages, messages_in, nested_value, role_of, unreadable_list
from rlhf_cli.data.rows import TOOLS, Row, RowError

SIDE_COLUMNS = {*ALIASES["chosen"], *ALIASES["rejected"], "chosen_response", "rejected_response"}

Values = dict[str, Any]


def with_nested_values(row: Row, columns: Collection[str], reads_rankings: bool) -> Row:
    """Decode the conversations in these columns, the tools and a ranking. Raises RowError for an incomplete ranking.

    An unreadable conversation stays text here, and is an error only if the row's format reads it.
    """
    if row.storage == "plain":
        return _with_tools(row)
    texts = {column: value for column, value in row.values.items() if is_bracketed(value)}
    if not texts:
        return row
    texts.pop(input_column(row.values) or "", None)  # it becomes part of the question's text
    found = _conversations(row, {column: text for column, text in texts.items() if column in columns})
    if reads_rankings:
        found |= _ranking(row, {column: text for column, text in texts.items() if column not in found})
    if found and row.storage == "arrow":
        row = row._replace(storage="strings")
    return _with_tools(row._replace(values=row.values | found, decoded=tuple((c, texts[c]) for c in found)))


def _conversations(row: Row, texts: dict[str, str]) -> Values:
    found: Values = {}
    single: Values = {}
    for column, text in texts.items():
        with suppress(RowError, ValueError):
            if messages := messages_in(text, column, row.source, column not in ALIASES["messages"]):
                found[column] = messages
            elif text.lstrip().startswith("{") and isinstance(value := nested_value(text), dict):
                is_whole = column in ALIASES["messages"] or not find_column(row.values, "prompt")
                if is_whole and are_messages(value.get("messages")):
                    found[column] = value
                elif are_messages([value]):
                    single[column] = value
    if row.storage != "table":  # only a table has no other way to hold a list
        plain = {column for column, value in row.values.items() if isinstance(value, str)} - {*found, *single}
        found = {column: value for column, value in found.items() if not _is_quoted(column, value, plain)}
    return found | single if found else {}  # beside plain text, one object is a response in JSON


def _is_quoted(column: str, messages: Any, plain_columns: set[str]) -> bool:
    """Return whether a conversation is the text of one turn, as in a request to judge a chat or to write one."""
    if not isinstance(messages, list):
        return False
    has_plain_side = not plain_columns.isdisjoint(SIDE_COLUMNS)
    if column in ALIASES["prompt"]:
        has_plain_response = has_plain_side or not plain_columns.isdisjoint(ALIASES["response"])
        return has_plain_response and role_of(messages[-1]) == "assistant"
    is_response = column in ALIASES["response"] or (column in SIDE_COLUMNS and has_plain_side)
    return is_response and role_of(messages[0]) != "assistant"


def _ranking(row: Row, texts: dict[str, str]) -> Values:
    """Decode a list of responses only with their ranks or scores, since it could also be one response in JSON."""
    column = find_column(row.values, "responses")
    others = {find_column(row.values, name) for name in ("response", "chosen", "messages", "text")}
    if column is None or column not in texts or others - {None, column}:
        return {}
    ranks = find_column(row.values, "ranks") or find_column(row.values, "scores") or ""
    has_ranks = ranks in texts or isinstance(row.values.get(ranks), list)
    if column in ALIASES["response"] and not has_ranks:
        return {}
    found = {}
    for name in filter(texts.__contains__, (column, ranks)):
        try:
            found[name] = parse_literal(texts[name])
        except LostContent as error:
            raise unreadable_list(texts[name], name, row.source, error) from None
        except ValueError:
            return {}
    are_lists = all(isinstance(value, list) for value in found.values())
    return found if are_lists and (has_ranks or are_ranked(found[column])) else {}


def _with_tools(row: Row) -> Row:
    """Undo what Arrow did to the tools before they were exported. A parameter that is null can only be padding."""
    tools = row.values.get(TOOLS)
    if isinstance(tools, str) and row.storage == "table":
        with suppress(ValueError):
            has_json_strings = "'{\"" in tools
            tools = nested_value(tools)
            if has_json_strings:
                row = row._replace(values=row.values | {TOOLS: tools})
    if not (isinstance(tools, list) and any(map(_has_null_parameter, tools))):
        return row
    padded = {column: value for column, value in row.values.items() if are_messages(value)} | {TOOLS: tools}
    return row._replace(values=row.values | without_nulls(padded))


def _has_null_parameter(tool: Any) -> bool:
    inner = tool.get("function", tool) if isinstance(tool, dict) else None
    for key in ("parameters", "properties"):
        inner = inner.get(key) if isinstance(inner, dict) else None
    return isinstance(inner, dict) and None in inner.values()
