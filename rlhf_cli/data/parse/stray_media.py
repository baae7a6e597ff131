"""Find images, video and audio under keys of a conversation that the message parser does not read."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from functools import lru_cache
from typing import Any

from rlhf_cli.data.parse.blocks import GEMINI_MEDIA, with_typed_parts
from rlhf_cli.data.parse.messages import PLAIN_KEYS, ROLES, TEXT_KEYS, TEXT_PARTS, are_parts, is_message

MEDIA_KEY = re.compile(r"(image|img|video|audio)s?(_?(url|path|file|data)s?)?", re.IGNORECASE)


@lru_cache(maxsize=256)
def is_media_key(key: Any) -> bool:
    return key in GEMINI_MEDIA or bool(MEDIA_KEY.fullmatch(str(key)))


def stray_media(value: Any) -> Iterator[tuple[str, Any]]:
    """Yield each unread key that is named like media, with its value.

    The arguments of tool calls and the JSON results of tools are text, and are not searched.

    Args:
        value: A message, an object that holds messages or a ranked response, or a list of these.
    """
    if isinstance(value, list):
        for item in value:
            yield from stray_media(item)
    elif isinstance(value, dict):
        is_plain = value.keys() <= PLAIN_KEYS and isinstance(value.get("content", value.get("value")), str)
        if not is_plain:
            yield from _in_object(value)


def _in_object(item: dict[str, Any]) -> Iterator[tuple[str, Any]]:
    message = with_typed_parts(item)
    has_ollama_list = is_message(message) and isinstance(message.get("images"), list)
    yield from _media_entries(message, read="images" if has_ollama_list else None)
    if is_message(message):
        role = ROLES.get(str(message.get("role") or message.get("from")).strip().lower(), "")
        yield from _in_content(message.get("content") or message.get("value"), role)
        return
    yield from stray_media(item.get("messages"))
    for role in item.keys() & ROLES.keys():  # a whole exchange
        yield from _in_content(item[role], ROLES[role])


def _in_content(content: Any, role: str) -> Iterator[tuple[str, Any]]:
    parts = [part for part in content if isinstance(part, dict)] if are_parts(content, role) else []
    for part in parts:
        if part.get("type") == "tool_result":
            yield from _in_content(part.get("content"), "tool")
        elif part.get("type") in TEXT_PARTS and any(isinstance(part.get(key), str) for key in TEXT_KEYS):
            yield from _media_entries(part, read="image")


def _media_entries(item: Mapping[str, Any], read: str | None) -> Iterator[tuple[str, Any]]:
    return ((key, value) for key, value in item.items() if key != read and is_media_key(key))
