"""Tell a conversation that was saved as text from text that only resembles one."""

from __future__ import annotations

import json
import re
from contextlib import suppress
from typing import Any

from rlhf_cli.data.parse.literals import LostContent, TrailingText, parse_literal
from rlhf_cli.data.parse.messages import ROLES, TEXT_PARTS, is_conversation, is_message
from rlhf_cli.data.rows import EXCEL_CELL_CHARS, RowError

LIST_OF_OBJECTS = re.compile(r"""\s*\[\s*'?\{\s*['"]""")
KNOWN_ROLE = re.compile(rf"""['"](role|from)['"]\s*:\s*['"]({"|".join(ROLES)})['"]""", re.IGNORECASE)
CONTENT_KEY = re.compile(r"""['"](content|value|parts|tool_calls)['"]\s*:""")
# The keys of messages and tools under which a string cannot be text, and those whose values are the user's data.
OBJECT_KEYS = {"function", "parameters", "properties"}
DATA_KEYS = {"arguments", "args", "input", "response", "json", "enum", "default", "examples"}
PART_TYPES = (*TEXT_PARTS, "image", "image_url", "thinking", "tool_use", "tool_result")
BLOCK_KEYS = {"text", "image", "toolUse", "toolResult", "reasoningContent"}  # Bedrock's parts have no type


def nested_value(text: str) -> Any:
    """Parse messages or tools. `datasets` prints objects as JSON strings where their keys vary. Raises ValueError."""
    value = parse_literal(text)
    value = _with_objects(value) if "'{\"" in text else value
    return _with_parts(value) if "'content': '[{\"" in text else value


def _with_parts(messages: Any) -> Any:
    """Decode the contents of a conversation if all are JSON, as `datasets` prints a mix of text and typed parts."""
    with suppress(ValueError, TypeError, KeyError, RecursionError):
        decoded = [message | {"content": json.loads(message["content"])} for message in messages]
        parts = [part for message in decoded if not isinstance(message["content"], str) for part in message["content"]]
        if len(decoded) > 1 and all(isinstance(part, dict) and _is_part(part) for part in parts):
            return decoded
    return messages


def _is_part(part: dict[str, Any]) -> bool:
    return part["type"] in PART_TYPES if "type" in part else part.keys() <= BLOCK_KEYS


def _with_objects(value: Any, may_be_object: bool = False) -> Any:
    if isinstance(value, list):
        return [_with_objects(item, True) for item in value]
    if isinstance(value, dict):
        return {k: item if k in DATA_KEYS else _with_objects(item, k in OBJECT_KEYS) for k, item in value.items()}
    if may_be_object and isinstance(value, str) and value.startswith("{"):
        with suppress(ValueError, RecursionError):
            return json.loads(value)
    return value


def role_of(message: Any) -> str | None:
    """Return the standard role of a message, or None for any other value."""
    return ROLES.get(str(message.get("role") or message.get("from")).strip().lower()) if is_message(message) else None


def are_messages(value: Any) -> bool:
    return is_conversation(value) and any(map(role_of, value))


def messages_in(text: str, column: str, source: str, may_be_text: bool) -> list[Any] | None:
    """Return the list of messages that a string holds, or None if it is ordinary text.

    Raises:
        RowError: It is a list of messages that is incomplete or cannot be read.
    """
    if not LIST_OF_OBJECTS.match(text) or (may_be_text and not CONTENT_KEY.search(text)):
        return None
    try:
        found = nested_value(text)
    except ValueError as error:
        is_list = isinstance(error, LostContent) or re.search(r"\}'?\s*\]\s*\Z", text)
        is_conversation_only = is_list and KNOWN_ROLE.search(text) and not isinstance(error, TrailingText)
        if may_be_text and not is_conversation_only and len(text) != EXCEL_CELL_CHARS:
            return None
        raise unreadable_list(text, column, source, error) from None
    has_known_roles = are_messages(found) and all(map(role_of, filter(is_message, found)))
    return found if has_known_roles or not may_be_text else None


def unreadable_list(text: str, column: str, source: str, error: ValueError) -> RowError:
    cause = f"{error}; " if isinstance(error, LostContent) else ""
    if len(text) == EXCEL_CELL_CHARS:
        cause = f"it was cut at Excel's limit of {EXCEL_CELL_CHARS:,} characters; "
    problem = "a list that was saved as text and cannot be read; save the table as .jsonl or .parquet from its source"
    return RowError(source, f"field {column!r} is {problem}", f"{cause}got {text!r:.60}")
