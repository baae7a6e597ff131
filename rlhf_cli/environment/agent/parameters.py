"""The parameters of a request to the policy, whichever API it came through."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from typing import Any, TypedDict

Json = dict[str, Any]

MAX_STOP_STRINGS = 16
MAX_DEPTH = 64  # of JSON values, which the rank compares and pickles recursively
# These change nothing about a response.
IGNORED = (
    *("user", "metadata", "store", "service_tier", "safety_identifier", "stream_options"),
    *("prompt_cache_key", "prompt_cache_retention", "prompt_cache_options"),
)
# These are accepted only with the value that asks for nothing.
NEUTRAL: Json = {
    "n": 1,
    "frequency_penalty": 0,
    "presence_penalty": 0,
    "logit_bias": {},
    "logprobs": False,
    "top_logprobs": 0,
    "response_format": {"type": "text"},
    "modalities": ["text"],
    "text": {"format": {"type": "text"}},
    "include": [],
    "truncation": "disabled",
    "background": False,
}
ADVICE = {
    "seed": "a seed would make the episodes of a group equal; remove it",
    "n": "send one request for each response",
    "previous_response_id": "send the whole history as `input`",
    "conversation": "send the whole history as `input`",
    "chat_template_kwargs": "set data.chat_template_kwargs instead",
    "response_format": "ask for the format in the prompt",
    "text": "ask for the format in the prompt",
}


class Query(TypedDict):
    """A request for one turn.

    Attributes:
        messages, tools: As in chat completions.
        unenforced: The parameters that ask for constrained decoding, which the policy does without.
    """

    model: str
    messages: list[Json]
    tools: list[Json]
    stop: list[str]
    max_tokens: int | None
    unenforced: list[str]


class Completion(TypedDict):
    """A turn as the agent gets it. `tool_calls` have an `id`, a `name`, and `arguments` as JSON text."""

    id: str
    content: str
    reasoning: str | None
    tool_calls: list[dict[str, str]]
    is_truncated: bool
    num_prompt_tokens: int
    num_tokens: int


class Rejection(TypedDict):
    """An error that a request got.

    Attributes:
        is_setup: The cause is how the client or the run is configured, so that every episode would get it.
    """

    message: str
    is_setup: bool


class ApiError(Exception):
    """A request that gets an error in OpenAI's format."""

    def __init__(self, message: str, param: str | None = None, code: str | None = None, status: int = 400):
        super().__init__(message)
        self.status = status
        self.rejection = Rejection(message=message, is_setup=status in (401, 404) or code == "unsupported_parameter")
        self.body = {"error": {"message": message, "type": "invalid_request_error", "param": param, "code": code}}


def make_query(
    body: Json, messages: list[Json], tools: list[Json], read: Collection[str], sampling: Mapping[str, float]
) -> Query:
    """Check the parameters that the APIs share. Raises ApiError.

    Args:
        body: Without null values.
        tools: The definitions of functions.
        read: The other parameters that the caller has read.
        sampling: The run's temperature, top_p and top_k.
    """
    limit_names = [name for name in ("max_completion_tokens", "max_tokens", "max_output_tokens") if name in body]
    known = {"model", "stream", "stop", "tools", "tool_choice", "parallel_tool_calls", *limit_names, *read, *IGNORED}
    for name in sorted(body.keys() - known):
        _check_has_no_effect(name, body[name], sampling)
    if not isinstance(body.get("model"), str):
        raise ApiError("model must be a string; any name reaches the policy", "model")
    for name in ("stream", "parallel_tool_calls"):
        if not isinstance(body.get(name, False), bool):
            raise ApiError(f"{name} must be true or false", name)
    for name in limit_names:
        if type(body[name]) is not int or body[name] < 1:
            raise ApiError(f"{name} must be a positive integer", name)
    choice = body.get("tool_choice", "auto")
    if choice not in ("auto", "required") and (tools or choice != "none"):
        raise _unsupported("tool_choice", choice, "send only the tools that the policy may call")
    unenforced = ["tool_choice=required"] if choice == "required" else []
    if any(function.get("strict") for function in tools):
        unenforced.append("strict=true")
    if tools and body.get("parallel_tool_calls") is False:
        unenforced.append("parallel_tool_calls=false")
    return Query(
        model=body["model"],
        messages=messages,
        tools=[_tool(function) for function in tools],
        stop=_stop_strings(body.get("stop", [])),
        max_tokens=min((body[name] for name in limit_names), default=None),
        unenforced=unenforced,
    )


def is_too_deep(value: Any) -> bool:
    level = [value]
    for _ in range(MAX_DEPTH):
        containers = [
            item.values() if isinstance(item, dict) else item for item in level if isinstance(item, dict | list)
        ]
        level = [item for container in containers for item in container]
    return bool(level)


def objects(value: Any, name: str) -> list[Json]:
    """The value of a parameter that is a list of objects. Raises ApiError."""
    if not (isinstance(value, list) and all(isinstance(item, dict) for item in value)):
        raise ApiError(f"{name} must be a list of objects", name)
    return value


def function_tools(body: Json) -> list[Json]:
    """The entries of `tools`. Raises ApiError for a tool that OpenAI's server would run."""
    tools = objects(body.get("tools", []), "tools")
    for tool in tools:
        if tool.get("type") != "function":
            raise _unsupported("tools", tool.get("type"), "use tools of the type `function`")
    return tools


def _check_has_no_effect(name: str, value: Any, sampling: Mapping[str, float]) -> None:
    if name in sampling:
        if value != sampling[name]:
            advice = f"the run samples with generation.{name}={sampling[name]}; set that option, or remove it"
            raise _unsupported(name, value, advice)
    elif name not in NEUTRAL or value != NEUTRAL[name]:
        raise _unsupported(name, value, ADVICE.get(name, "remove it"))


def _unsupported(name: str, value: Any, advice: str) -> ApiError:
    return ApiError(f"{name:.60}={json.dumps(value):.80} is not supported: {advice}", name, "unsupported_parameter")


def _tool(function: Json) -> Json:
    """A definition in the layout of transformers, so that its tokens do not depend on the client."""
    if not isinstance(function.get("name"), str):
        raise ApiError("each tool needs a name", "tools")
    parameters = function.get("parameters") or {}
    if not (isinstance(parameters, dict) and isinstance(parameters.get("properties", {}), dict)):
        raise ApiError(f"the parameters of the tool {function['name']:.60} must be a JSON schema", "tools")
    keys = dict.fromkeys(["name", "description", "parameters", *function])
    kept = {key: function[key] for key in keys if key not in ("type", "strict") and function.get(key) is not None}
    return {"type": "function", "function": kept}


def _stop_strings(value: Any) -> list[str]:
    strings = [value] if isinstance(value, str) else value
    are_strings = isinstance(strings, list) and all(isinstance(string, str) and string for string in strings)
    if not are_strings or len(strings) > MAX_STOP_STRINGS:
        raise ApiError(f"stop must be at most {MAX_STOP_STRINGS} strings that are not empty", "stop")
    return list(strings)
