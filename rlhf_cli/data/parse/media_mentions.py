"""Find the images, video and audio that raw messages mention, whether or not the message parser reads them."""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import lru_cache
from typing import Any

from rlhf_cli.data.parse.blocks import GEMINI_MEDIA, first_object, media_kind
from rlhf_cli.data.parse.messages import CALLING_ROLES, PLAIN_KEYS, ROLES, are_parts, is_message
from rlhf_cli.data.read.image_sources import looks_like_media

IGNORED_PREFIX = "ignored_"  # in result files, of a column or a message's key whose media was not read
MEDIA_KEY = re.compile(r"(image|img|video|audio)s?(_?(url|path|file|data|byte|base64)s?)?", re.IGNORECASE)
CONTENT_KEYS = ("content", "value")
# The lists in an object that is no message: LMFlow's conversation, a whole exchange, or a ranked response.
LIST_KEYS = {"messages", "input", "output", "response", *ROLES} - set(CALLING_ROLES)
CALL_PARTS = ("tool_use", *CALLING_ROLES)


def media_mentions(value: Any) -> Iterator[tuple[str, Any]]:
    """Yield the type and the whole of each media part, and each other key that is named like media with its value.

    The arguments of tool calls and the JSON results of tools are text, and are not searched.

    Args:
        value: A message, a content part, an object that holds some, or a list of these.
    """
    if isinstance(value, list):
        for item in value:
            yield from media_mentions(item)
    elif not isinstance(value, dict) or _is_plain(value):
        return
    elif is_media_part(value):
        yield value["type"], value
    else:
        yield from ((key, entry) for key, entry in value.items() if _is_media_key(key))
        for inner in _inner_lists(value):
            yield from media_mentions(inner)


def is_media_part(value: Any) -> bool:
    is_typed = isinstance(value, dict) and isinstance(value.get("type"), str)
    return is_typed and not is_message(value) and media_kind(value) is not None


def with_ignored_media(value: Any) -> Any:
    """A column with messages, whose keys with media are renamed so that the next stage does not read or reject them."""
    if isinstance(value, list):
        return [with_ignored_media(item) for item in value]
    if not is_message(value):
        return value
    renamed = {}
    for key, entry in value.items():
        name = key
        if _is_media_key(key) and looks_like_media(entry):
            while name in value:
                name = IGNORED_PREFIX + name
        renamed[name] = entry
    return renamed


@lru_cache(maxsize=256)
def _is_media_key(key: Any) -> bool:
    return key in GEMINI_MEDIA or bool(MEDIA_KEY.fullmatch(str(key)))


def _is_plain(item: dict[str, Any]) -> bool:
    return item.keys() <= PLAIN_KEYS and isinstance(item.get("content", item.get("value")), str)


def _inner_lists(item: dict[str, Any]) -> list[list[Any]]:
    """The lists of messages or parts in an object."""
    role = str(item.get("role") or item.get("from")).strip().lower()
    if role in CALLING_ROLES or item.get("type") in CALL_PARTS:
        return []
    is_result = ROLES.get(role) == "tool" or item.get("type") == "tool_result"
    found = [item.get("parts")]
    for key, value in item.items():
        is_holder = key in CONTENT_KEYS or (key in LIST_KEYS and not is_message(item))
        if is_holder and (not (is_result or ROLES.get(key) == "tool") or _is_result_with_parts(value)):
            found.append(value)
    if result := first_object(item, "functionResponse", "function_response", "toolResult"):  # Gemini, Bedrock
        found += [result.get("parts"), result.get("content")]
    return [value for value in found if isinstance(value, list)]


def _is_result_with_parts(result: Any) -> bool:
    """Whether the result of a tool is a list of parts, rather than JSON. `input_image` is OpenAI's Responses API."""
    entries = result if isinstance(result, list) else []
    return are_parts(result, "tool") or any(isinstance(e, dict) and e.get("type") == "input_image" for e in entries)
