"""The format of /v1/responses, without stored state: text, reasoning and function calls."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping

from rlhf_cli.environment.agent.parameters import ApiError, Completion, Json, Query, function_tools, make_query, objects


def read_query(body: Json, sampling: Mapping[str, float]) -> Query:
    """Raises ApiError."""
    given = body.get("input")
    items = [{"role": "user", "content": given}] if isinstance(given, str) else objects(given, "input")
    messages = [{"role": "system", "content": body["instructions"]}] if body.get("instructions") else []
    for item in items:
        _add_item(messages, item)
    return make_query(body, messages, function_tools(body), ["input", "instructions"], sampling)


def _add_item(messages: list[Json], item: Json) -> None:
    """The reasoning, the text and the calls of a turn are items of their own, in this order, but one message."""

    def turn(*later_keys: str) -> Json:
        if not messages or messages[-1]["role"] != "assistant" or any(key in messages[-1] for key in later_keys):
            messages.append({"role": "assistant"})
        return messages[-1]

    kind = item.get("type", "message")
    if kind == "reasoning":
        parts = objects(item.get("content") or item.get("summary") or [], "input[].content")
        text = "".join(str(part.get("text", "")) for part in parts)
        turn("reasoning_content", "content", "tool_calls")["reasoning_content"] = text
    elif kind == "message" and item.get("role") == "assistant":
        turn("content", "tool_calls")["content"] = item.get("content")
    elif kind == "message":
        messages.append({"role": item.get("role"), "content": item.get("content")})
    elif kind == "function_call":
        function = {"name": item.get("name"), "arguments": item.get("arguments")}
        turn().setdefault("tool_calls", []).append({"id": item.get("call_id"), "function": function})
    elif kind == "function_call_output":
        output = item.get("output")
        if isinstance(output, list):
            parts = objects(output, "input[].output")
            output = [part | {"type": "text"} if part.get("type") == "input_text" else part for part in parts]
            if any(part.get("type") != "text" for part in output):
                raise ApiError("the output of a function must be text", "input")
        messages.append({"role": "tool", "tool_call_id": item.get("call_id"), "content": output})
    else:
        raise ApiError(f"input items of the type {kind!r:.60} are not supported", "input", "unsupported_parameter")


def response(body: Json, completion: Completion) -> Json:
    is_truncated = completion["is_truncated"]
    return {
        "id": f"resp_{completion['id']}",
        "object": "response",
        "created_at": 0,
        "model": body["model"],
        "status": "incomplete" if is_truncated else "completed",
        "incomplete_details": {"reason": "max_output_tokens"} if is_truncated else None,
        "output": list(_output(completion)),
        "parallel_tool_calls": True,
        "tool_choice": body.get("tool_choice", "auto"),
        "tools": [],
        "usage": {
            "input_tokens": completion["num_prompt_tokens"],
            "input_tokens_details": {"cached_tokens": 0, "cache_write_tokens": 0},
            "output_tokens": completion["num_tokens"],
            "output_tokens_details": {"reasoning_tokens": 0},
            "total_tokens": completion["num_prompt_tokens"] + completion["num_tokens"],
        },
    }


def _output(completion: Completion) -> Iterator[Json]:
    if completion["reasoning"] is not None:
        content = [{"type": "reasoning_text", "text": completion["reasoning"]}]
        yield {"type": "reasoning", "id": f"rs_{completion['id']}", "summary": [], "content": content}
    if completion["content"] or not completion["tool_calls"]:
        yield {
            "type": "message",
            "id": f"msg_{completion['id']}",
            "role": "assistant",
            "status": "completed",
            "content": [{"type": "output_text", "text": completion["content"], "annotations": []}],
        }
    for call in completion["tool_calls"]:
        yield {
            "type": "function_call",
            "id": f"fc_{call['id']}",
            "call_id": call["id"],
            "name": call["name"],
            "arguments": call["arguments"],
            "status": "completed",
        }


def events(body: Json, completion: Completion) -> Iterator[str]:
    """A finished turn as server-sent events."""
    for number, (kind, fields) in enumerate(_events(response(body, completion))):
        event = {"type": f"response.{kind}", "sequence_number": number, **fields}
        yield f"event: {event['type']}\ndata: {json.dumps(event)}\n\n"


def _events(final: Json) -> Iterator[tuple[str, Json]]:
    yield "created", {"response": final | {"status": "in_progress", "output": [], "usage": None}}
    for index, item in enumerate(final["output"]):
        place = {"output_index": index, "item_id": item["id"]}
        empty = {"message": {"content": []}, "function_call": {"arguments": ""}}.get(item["type"], {})
        yield "output_item.added", {"output_index": index, "item": item | empty}
        if item["type"] == "message":
            (part,) = item["content"]
            place["content_index"] = 0
            yield "content_part.added", place | {"part": part | {"text": ""}}
            yield "output_text.delta", place | {"delta": part["text"], "logprobs": []}
            yield "output_text.done", place | {"text": part["text"], "logprobs": []}
            yield "content_part.done", place | {"part": part}
        elif item["type"] == "function_call":
            yield "function_call_arguments.delta", place | {"delta": item["arguments"]}
            yield "function_call_arguments.done", place | {"name": item["name"], "arguments": item["arguments"]}
        yield "output_item.done", {"output_index": index, "item": item}
    yield final["status"], {"response": final}
