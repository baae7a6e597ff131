"""Do once what OpenAI's libraries leave until their first request, which would cost each episode 0.3 CPU seconds."""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import Any

from rlhf_cli.environment.agent import chat, responses
from rlhf_cli.environment.agent.parameters import Completion

TURN = Completion(
    id="0",
    content="text",
    reasoning="text",
    tool_calls=[{"id": "0", "name": "tool", "arguments": "{}"}],
    is_truncated=False,
    num_prompt_tokens=1,
    num_tokens=1,
)


def warm_up() -> None:
    """Sends no request and starts no thread, so that the process can be forked afterwards."""
    for name, prepare in (("openai", _openai), ("agents", _agents), ("anyio", _anyio)):
        if name in sys.modules:
            with suppress(Exception):  # with another version of a library, episodes are only slower
                prepare(sys.modules[name])


def _openai(openai: Any) -> None:
    client = openai.OpenAI(max_retries=0)
    client.close()  # it still prepares a request, and then fails to send it
    body = {"model": "policy"}
    question = {"role": "user", "content": "text"}
    function = {"name": "tool", "parameters": {}}
    with suppress(openai.APIConnectionError, RuntimeError):
        client.chat.completions.create(**body, messages=[question], tools=[{"type": "function", "function": function}])
    with suppress(openai.APIConnectionError, RuntimeError):
        items = [question, *responses.response(body, TURN)["output"]]
        client.responses.create(**body, input=items, tools=[{"type": "function", **function}])
    openai.types.chat.ChatCompletion.construct(**chat.response(body, TURN)).model_dump()
    for item in openai.types.responses.Response.construct(**responses.response(body, TURN)).output:
        item.model_dump()


def _agents(agents: Any) -> None:
    agents.tracing.get_trace_provider()  # created also if tracing is off


def _anyio(anyio: Any) -> None:
    anyio.run(anyio.sleep, 0)
