"""A stored prompt or response as a list of texts, tool calls and images."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any, NamedTuple

from rlhf_cli.data.kept_images import is_image_part
from rlhf_cli.reporting.analysis.stored import StoredResponse


class Part(NamedTuple):
    """A piece of a message.

    Attributes:
        kind: text, reasoning, call, result or image.
        label: Shown above it, such as the role; empty if it continues the part before.
        text: For an image, its path.
    """

    kind: str
    label: str
    text: str


def prompt_parts(response: StoredResponse) -> list[Part]:
    messages = response.row.get("prompt_messages")
    if not isinstance(messages, list):
        return [Part("text", "", response.prompt)] if response.prompt else []
    return _parts(messages, unlabeled_role="user" if len(messages) == 1 else None)


def response_parts(response: StoredResponse) -> list[Part]:
    value = response.row["response"]
    if isinstance(value, str):
        return [Part("text", "", value)] if value else []
    return _parts(value, unlabeled_role="assistant")


def unparsed_text(response: StoredResponse) -> str:
    """What the policy sampled, if reasoning or tool calls were parsed from it; otherwise empty."""
    if "sampled_text" not in response.row:
        return ""
    is_parsed = any(part.kind in ("reasoning", "call") for part in response_parts(response))
    return response.text if is_parsed else ""


def _parts(messages: list[Any], unlabeled_role: str | None) -> list[Part]:
    parts = []
    for message in messages:
        if not isinstance(message, dict):
            message = {"role": unlabeled_role, "content": message}
        role = message.get("role")
        if reasoning := message.get("reasoning_content"):
            parts.append(Part("reasoning", "reasoning", _as_text(reasoning)))
        if role == "tool":
            label = f"result of {message['name']}" if message.get("name") else "tool result"
            parts += list(_content(message.get("content"), "result", label)) or [Part("result", label, "")]
        else:
            parts += _content(message.get("content"), "text", "" if role == unlabeled_role else str(role))
        parts += [Part("call", "tool call", _call_text(call)) for call in _as_list(message.get("tool_calls"))]
    return parts


def _content(content: Any, kind: str, label: str) -> Iterator[Part]:
    for piece in _as_list(content):
        if is_image_part(piece):
            yield Part("image", label, piece["path"])
        else:
            yield Part(kind, label, _as_text(piece.get("text", piece) if isinstance(piece, dict) else piece))
        label = ""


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
