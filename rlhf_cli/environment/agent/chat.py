"""The format of /v1/chat/completions."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping

from rlhf_cli.environment.agent.parameters import Completion, Json, Query, function_tools, make_query, objects


def read_query(body: Json, sampling: Mapping[str, float]) -> Query:
    """Raises ApiError."""
    tools = objects([tool.get("function") for tool in function_tools(body)], "tools[].function")
    return make_query(body, objects(body.get("messages"), "messages"), tools, ["messages"], sampling)


def response(body: Json, completion: Completion) -> Json:
    choice = {"index": 0, "message": _message(completion), "finish_reason": _finish_reason(completion)}
    return _header(body, completion, "chat.completion") | {"choices": [choice], "usage": _usage(completion)}


def events(body: Json, completion: Completion) -> Iterator[str]:
    """A finished turn as server-sent events. Calls can be parsed only when the turn is complete."""
    header = _header(body, completion, "chat.completion.chunk")
    delta = _message(completion)
    for index, call in enumerate(delta.get("tool_calls", ())):
        call["index"] = index
    chunks = [
        header | {"choices": [{"index": 0, "delta": delta, "finish_reason": None}]},
        header | {"choices": [{"index": 0, "delta": {}, "finish_reason": _finish_reason(completion)}]},
    ]
    options = body.get("stream_options")
    if isinstance(options, dict) and options.get("include_usage"):
        chunks.append(header | {"choices": [], "usage": _usage(completion)})
    for chunk in chunks:
        yield f"data: {json.dumps(chunk)}\n\n"
    yield "data: [DONE]\n\n"


def _header(body: Json, completion: Completion, kind: str) -> Json:
    return {"id": f"chatcmpl-{completion['id']}", "object": kind, "created": 0, "model": body["model"]}


def _message(completion: Completion) -> Json:
    message: Json = {"role": "assistant", "content": completion["content"]}
    if completion["reasoning"] is not None:
        message["reasoning_content"] = completion["reasoning"]
    if completion["tool_calls"]:
        message["content"] = completion["content"] or None
        message["tool_calls"] = [
            {"id": call["id"], "type": "function", "function": {"name": call["name"], "arguments": call["arguments"]}}
            for call in completion["tool_calls"]
        ]
    return message


def _finish_reason(completion: Completion) -> str:
    if completion["is_truncated"]:
        return "length"
    return "tool_calls" if completion["tool_calls"] else "stop"


def _usage(completion: Completion) -> Json:
    return {
        "prompt_tokens": completion["num_prompt_tokens"],
        "completion_tokens": completion["num_tokens"],
        "total_tokens": completion["num_prompt_tokens"] + completion["num_tokens"],
    }
