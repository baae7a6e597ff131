r"""Read transcripts as messages: Anthropic's "\n\nHuman: ...\n\nAssistant: ..." (arXiv 2204.05862), and LMFlow's
"###Human: ...###Assistant: ...".

A chat template gets their content without the whitespace around it. `none` and `transcript` get the text as
written, so each message keeps the rest in `written`. The assistant's mark ends the message before it, since it is part
of the prompt.
"""

from __future__ import annotations

import re

from rlhf_cli.data.rows import Message

TURN = re.compile(r"((?:\A\n*|\n\n)(?:Human|Assistant):)")
LMFLOW_TURN = re.compile(r"(###(?:Human|Assistant):)")


def has_lmflow_marks(text: str) -> bool:
    return text.lstrip().startswith("###Human:") and "###Assistant:" in text


def parse_transcript(text: str) -> tuple[Message, ...]:
    """Return no messages if the text does not start with a mark. Real data has empty turns and repeated roles."""
    start, *pieces = (LMFLOW_TURN if has_lmflow_marks(text) else TURN).split(text)
    if start.strip():
        return ()
    marks = pieces[::2]
    messages: list[Message] = []
    for mark, body, following in zip(marks, pieces[1::2], [*marks[1:], ""], strict=False):
        role = "user" if mark.endswith("Human:") else "assistant"
        before = mark if role == "user" else ""
        after = following if following.endswith("Assistant:") else ""
        messages.append(_turn(role, before if messages else start + mark, body, after))
    return tuple(messages)


def as_prompt(messages: tuple[Message, ...]) -> tuple[Message, ...]:
    """Drop an empty last turn of the assistant, which only starts the response."""
    if not messages or messages[-1].role != "assistant" or messages[-1].content:
        return messages
    *prompt, empty = messages
    if prompt and prompt[-1].written and empty.written:
        before, after = prompt[-1].written
        prompt[-1] = prompt[-1]._replace(written=(before, after + "".join(empty.written)))
    return tuple(prompt)


def response_message(text: str) -> Message:
    """A response to a transcript, from a column of its own."""
    return Message("assistant", text) if text == text.strip() else _turn("assistant", "", text, "")


def with_written_marks(prompt: tuple[Message, ...], transcript: str) -> tuple[Message, ...]:
    """Restore the marks of a prompt in an output file, unless the prompt has been edited."""
    turns = as_prompt(parse_transcript(transcript))
    is_same = turns and [turn[:2] for turn in turns] == [message[:2] for message in prompt[-len(turns) :]]
    return (*prompt[: -len(turns)], *turns) if is_same else prompt


def with_written_whitespace(message: Message) -> Message:
    """Restore the whitespace around a turn's content, except for a single space after its mark."""
    if not message.written:
        return message
    before, after = message.written
    trailing = re.split(r"\n\nAssistant:|###Assistant:", after)[0]
    return message._replace(content=without_separator(before.rpartition(":")[2] + message.content + trailing))


def without_separator(text: str) -> str:
    """Drop the single space between a mark and a word, which a template writes itself."""
    return text.removeprefix(" ") if text[1:2].strip() else text


def _turn(role: str, before: str, body: str, after: str) -> Message:
    content = body.strip()
    start = len(body) - len(body.lstrip())
    return Message(role, content, written=(before + body[:start], body[start + len(content) :] + after))
