"""From an agent's messages to the token sequences that are trained.

Clients drop reasoning and reformat arguments, and templates rewrite earlier turns. So a query continues a sequence if
its messages do, whatever tokens they would render to. The sampled tokens stay, and only the new messages are encoded.

Turns are recognized by text, call ids and parsed arguments, and keep their sampled tokens, reasoning included.
Returning to an earlier sequence starts another from its tokens, so that turns stay in order for GAE.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from rlhf_cli.data.parse.messages import parse_messages
from rlhf_cli.data.render.renderer import Renderer
from rlhf_cli.data.rows import Message, half_character
from rlhf_cli.data.sample import Response
from rlhf_cli.environment.agent.parameters import is_too_deep
from rlhf_cli.errors import DataError

MESSAGE_KEYS = ("role", "content", "reasoning_content", "reasoning", "tool_calls", "tool_call_id", "name")


@dataclass(eq=False)
class TokenSequence:
    """A prompt, and the turns that have continued it.

    Attributes:
        history: The messages of its last query, and then its last turn as the agent got it.
        text: What its tokens stand for.
        between: The tokens after each turn but the last.
        end: The mark that ended the last turn. None if nothing can follow it, as after a cut turn.
    """

    prompt_ids: np.ndarray
    tools: list[Any]
    history: tuple[Message, ...]
    text: str
    turns: list[Response] = field(default_factory=list)
    between: list[np.ndarray] = field(default_factory=list)
    end: str | None = None

    @property
    def parts(self) -> list[np.ndarray]:
        """The tokens of the prompt, and then of the turns and what is between them, alternating."""
        parts = [self.prompt_ids]
        for number, turn in enumerate(self.turns):
            parts += [turn.token_ids, *self.between[number : number + 1]]
        return parts

    def new_messages(
        self, messages: Sequence[Message], tools: list[Any], renderer: Renderer
    ) -> Sequence[Message] | None:
        """The messages of a query that follow the last turn; None if the query does not continue this sequence."""
        new = messages[len(self.history) :]
        if self.end is None or tools != self.tools or not new:
            return None
        roles = ("user", "tool") if self.history[-1].tool_calls else ("user",)
        if any(message.role not in roles for message in new):
            return None
        is_same = all(_is_same(ours, theirs, renderer) for ours, theirs in zip(self.history, messages, strict=False))
        return new if is_same else None


def _is_same(ours: Message, theirs: Message, renderer: Renderer) -> bool:
    if not ours.role == theirs.role == "assistant":
        return ours == theirs
    content = split_reasoning(theirs, renderer).content.strip()
    is_dropped = bool(theirs.tool_calls) and not content
    is_same_text = is_dropped or content == split_reasoning(ours, renderer).content.strip()
    return is_same_text and ours.tool_calls == theirs.tool_calls


def split_reasoning(message: Message, renderer: Renderer) -> Message:
    """Move a reasoning block at the start of the content to `reasoning`, as a server's reasoning parser does."""
    opening, closing = (mark.strip() for mark in renderer.reasoning_block)
    text = message.content.lstrip()
    if not text.startswith(opening):
        return message
    reasoning, _, content = text.removeprefix(opening).partition(closing)
    return message._replace(reasoning=reasoning.strip(), content=content.lstrip())


def read_messages(items: Sequence[dict[str, Any]]) -> tuple[Message, ...]:
    """The messages of a query, with decoded arguments and with the tool's name in each result. Raises DataError."""
    kept = [{key: item[key] for key in MESSAGE_KEYS if item.get(key) is not None} for item in items]
    for item in kept:
        if item.get("role") == "assistant":
            item.setdefault("content", "")
    names: dict[str, str] = {}
    messages = []
    for message in parse_messages(kept, "the request", read_image=None):
        calls = tuple(map(_decoded, message.tool_calls))
        names |= {call["id"]: call["function"]["name"] for call in calls}
        extra = message.extra
        if message.role == "tool":
            call_id = str((extra or {}).get("tool_call_id"))
            if call_id not in names:
                raise DataError(f"no earlier tool call has the id {call_id!r:.60} that a tool message gives")
            extra = {"name": names[call_id], "tool_call_id": call_id}
        messages.append(message._replace(tool_calls=calls, extra=extra))
    if not messages or messages[-1].role == "assistant":
        raise DataError("the messages must end with one that is not the assistant's")
    return tuple(messages)


def _decoded(call: dict[str, Any]) -> dict[str, Any]:
    arguments = call["function"]["arguments"]
    decoded = json.loads(arguments) if isinstance(arguments, str) else arguments
    if is_too_deep(decoded) or half_character(json.dumps([call, decoded], ensure_ascii=False)) is not None:
        raise DataError("the arguments of a tool call are nested too deeply, or are not valid Unicode")
    return call | {"id": str(call.get("id")), "function": call["function"] | {"arguments": decoded}}


def cut_at_stop(
    turn: Response, strings: Sequence[str], ends: Sequence[str], pieces: Sequence[bytes]
) -> Response | None:
    """The turn as it would be if sampling had ended at the first of these strings; None if it has none.

    Args:
        ends: The template's stop strings. Like an end token, they are not part of the text that is searched.
        pieces: The bytes of each token.
    """
    texts = [pieces[token] if token < len(pieces) else b"" for token in turn.token_ids.tolist()]
    text = b"".join(texts[:-1] if turn.ending == "eos" else texts)
    for mark in ends:
        text = text.partition(mark.encode())[0]
    found = [(start + len(word), start) for word in map(str.encode, strings) if (start := text.find(word)) >= 0]
    if not found:
        return None
    end, start = min(found)
    token_ends = np.cumsum(list(map(len, texts)))
    length = int(np.searchsorted(token_ends, end)) + 1
    return Response(
        token_ids=turn.token_ids[:length],
        text=text[:start].decode(errors="replace"),
        num_text_tokens=int((token_ends <= start).sum()),
        ending="stop",
        logprobs=None if turn.logprobs is None else turn.logprobs[:length],
        versions=None if turn.versions is None else turn.versions[:length],
    )
