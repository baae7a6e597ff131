"""A stored prompt or response as turns of texts, reasoning, tool calls and images."""

from __future__ import annotations

import json
from typing import Any, Literal, NamedTuple

from rlhf_cli.data.kept_images import is_image_part


class Part(NamedTuple):
    """A piece of a message. The text of an image is its path."""

    kind: Literal["text", "reasoning", "call", "result", "image"]
    text: str


class Turn(NamedTuple):
    """A message. `label` is its role, or the tool that it comes from."""

    role: str
    label: str
    parts: list[Part]


def read_turns(value: Any, default_role: str) -> list[Turn]:
    """The turns of a text, or of messages as `Message.as_dict` writes them. Any other value is shown as JSON."""
    return [_turn(message, default_role) for message in _as_list(value)]


def _turn(message: Any, default_role: str) -> Turn:
    if not isinstance(message, dict):
        message = {"content": message}
    role = str(message.get("role") or default_role)
    parts = []
    if reasoning := message.get("reasoning_content"):
        parts.append(Part("reasoning", _as_text(reasoning)))
    for piece in _as_list(message.get("content")):
        if is_image_part(piece):
            parts.append(Part("image", piece["path"]))
        else:
            text = _as_text(piece.get("text", piece) if isinstance(piece, dict) else piece)
            parts.append(Part("result" if role == "tool" else "text", text))
    parts += [Part("call", _call_text(call)) for call in _as_list(message.get("tool_calls"))]
    if role != "tool":
        return Turn(role, role, parts)
    return Turn(role, f"result of {message['name']}" if message.get("name") else "tool result", parts)


def _call_text(call: Any) -> str:
    """A call as `name(key=value)`. Strings of several lines, such as code, keep their line breaks.

    >>> _call_text({"function": {"name": "add", "arguments": {"a": 1, "b": "2"}}})
    'add(a=1, b="2")'
    """
    function = call.get("function") if isinstance(call, dict) else None
    if not isinstance(function, dict):
        return _as_text(call)
    arguments = function.get("arguments", {})
    if isinstance(arguments, dict):
        arguments = ", ".join(f"{name}={_argument_text(value)}" for name, value in arguments.items())
    return f"{function.get('name')}({_as_text(arguments)})"


def _argument_text(value: Any) -> str:
    if isinstance(value, str) and "\n" in value:
        return f'"""\n{value}"""'
    return json.dumps(value, ensure_ascii=False)


def _as_text(value: Any) -> str:
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)


def _as_list(value: Any) -> list[Any]:
    if isinstance(value, list):
        return value
    return [] if value in (None, "") else [value]
