"""Convert the messages of Gemini and Bedrock, whose content blocks have no `type`, to typed parts.

Gemini has `{"role", "parts": [{"text"}, {"functionCall"}, {"functionResponse"}]}`, in camel or snake case. Bedrock has
`{"role", "content": [{"text"}, {"toolUse"}, {"toolResult"}, {"reasoningContent"}]}`. Any other block, such as an image,
is left as it is for the message parser.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any

MEDIA = ("image", "video", "audio")
GEMINI_MEDIA = ("inlineData", "inline_data", "fileData", "file_data")


def with_typed_parts(message: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the message with its blocks, if it has any, as typed parts in `content`."""
    if message.get("parts") is not None and message.get("content") is None and message.get("value") is None:
        parts = message["parts"]
        others = {key: value for key, value in message.items() if key != "parts"}
        role = message.get("role") or message.get("from") or "user"  # Gemini's default
        blocks = parts if isinstance(parts, list) else [parts]
        return others | {"role": role, "content": _typed_parts(blocks)}
    content = message.get("content")
    if not isinstance(content, list) or message.get("role") not in ("user", "assistant"):  # a tool may return any list
        return message
    return {**message, "content": _typed_parts(content)}


def media_kind(part: Mapping[str, Any]) -> str | None:
    """Return "image", "video" or "audio" if a content part or a block is one of these."""
    if isinstance(part.get("type"), str):
        kind = part["type"].removeprefix("input_").removesuffix("_url")
    elif blob := first_object(part, *GEMINI_MEDIA):
        kind = str(blob.get("mimeType") or blob.get("mime_type")).partition("/")[0]
    else:
        kind = next((kind for kind in MEDIA if part.get(kind) or part.get(f"{kind}_url")), "")
    return kind if kind in MEDIA else None


def first_object(values: Mapping[str, Any], *keys: str) -> dict[str, Any] | None:
    """Return the first of these keys' values that is an object."""
    return next((values[key] for key in keys if isinstance(values.get(key), dict)), None)


def _typed_parts(blocks: list[Any]) -> list[Any]:
    parts = []
    for block in blocks:
        is_untyped = isinstance(block, dict) and "type" not in block
        parts += (list(_parts_of(block)) if is_untyped else []) or [block]
    return parts


def _parts_of(block: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield everything that a block holds. Bedrock allows text in the same block as reasoning or a call."""
    if reasoning := first_object(block, "reasoningContent"):
        yield {"type": "thinking", "text": (first_object(reasoning, "reasoningText") or reasoning).get("text")}
    if block.get("text"):
        yield block | {"type": "thinking" if block.get("thought") is True else "text"}
    if call := first_object(block, "functionCall", "function_call", "toolUse"):
        yield {**call, "type": "tool_use", "id": call.get("toolUseId", call.get("id"))}
    if result := first_object(block, "functionResponse", "function_response"):
        content = _as_json(result.get("response", {}))
        yield {"type": "tool_result", "content": content, "tool_use_id": result.get("id"), "name": result.get("name")}
    if result := first_object(block, "toolResult"):
        texts = (
            [_result_text(entry) for entry in result["content"]] if isinstance(result.get("content"), list) else None
        )
        if texts is None or None in texts:
            yield {"toolResult": result}
        else:
            content = "".join(filter(None, texts))
            yield {"type": "tool_result", "content": content, "tool_use_id": result.get("toolUseId")}


def _result_text(entry: Any) -> str | None:
    if isinstance(entry, dict) and entry.get("json") is not None:
        return _as_json(entry["json"])
    text = entry.get("text") if isinstance(entry, dict) else None
    return text if isinstance(text, str) else None


def _as_json(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False, default=str)
