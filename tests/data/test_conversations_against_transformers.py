"""Tokens and loss masks of random conversations, compared with `apply_chat_template` of transformers."""

from __future__ import annotations

import random
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from rlhf_cli.data.parse.formats import detect_format, parse_row, to_training
from rlhf_cli.data.render.templates import resolve_template
from rlhf_cli.data.render.tokenize import make_encoder, tokenize_rows
from rlhf_cli.data.rows import DialogueRow, Row, RowError
from tests.support.chat_templates import TEMPLATES, with_template

PARAMETERS = {"type": "object", "properties": {"city": {"type": "string", "description": "A city."}}, "required": []}
TOOLS = [{"type": "function", "function": {"name": "weather", "description": "Weather.", "parameters": PARAMETERS}}]
WORDS = ["a floor", "It is so.", "room", "Say it.\nSay it.", "{{ x }}", "7 < 9"]
OFF = [{"weight": 0}, {"loss": False}, {"train": False}, {"training": False}]


def random_row(rng: random.Random, uses_tools: bool = True) -> dict[str, Any]:
    """A conversation in which every text has its own label, such as `A3x`, by which it can be found again."""
    messages: list[dict[str, Any]] = []
    reasoning = rng.choice([None, "reasoning_content", "thinking", "text"])
    has_tools = uses_tools and rng.random() < 0.5

    def text(kind: str) -> str:
        return f"{kind}{len(messages)}x {rng.choice(WORDS)}"

    def respond(content: str, **keys: Any) -> None:
        if reasoning == "text" and rng.random() < 0.7:
            content = f"<think>\n{text('R')}\n</think>\n\n{content}"
        elif reasoning not in (None, "text") and rng.random() < 0.7:
            keys[reasoning] = text("R")
        messages.append({"role": "assistant", "content": content, **keys})

    if rng.random() < 0.3:
        messages.append({"role": "system", "content": text("S")})
    for _ in range(rng.choice([1, 1, 2, 3, 8])):
        messages.append({"role": "user", "content": text("U")})
        while has_tools and rng.random() < 0.4:
            call_id = f"call{len(messages):05d}"
            function = {"name": "weather", "arguments": {"city": f"C{len(messages)}x"}}
            respond("", tool_calls=[{"id": call_id, "type": "function", "function": function}])
            messages.append({"role": "tool", "content": text("T"), "name": "weather", "tool_call_id": call_id})
        respond(text("A"))
    for message in messages[:-1]:
        if message["role"] == "assistant" and rng.random() < 0.2:
            message |= rng.choice(OFF)
    row: dict[str, Any] = {"messages": messages} | ({"tools": TOOLS} if has_tools else {})
    if rng.random() < 0.5:
        row["chat_template_kwargs"] = {"enable_thinking": reasoning is not None}
    return row


def labels(message: dict[str, Any], index: int) -> list[str]:
    return [label for kind in "RACSUT" if (label := f"{kind}{index}x") in str(message)]


def compare(tokenizer: Any, values: dict[str, Any]) -> str:
    """Assert that a row is tokenized as transformers does it.

    Returns:
        "whole" if one sequence holds the conversation, "per turn" if it takes several, and "restored" if a response is
        not in the form that the template gives it, because that form does not follow the generation prompt, lacks the
        reasoning, or has two reasoning blocks.

    Raises:
        RowError: The row is rejected.
    """
    messages = values["messages"]
    template = resolve_template(
        SimpleNamespace(template="auto", chat_template_kwargs={}, add_special_tokens=False), None, tokenizer
    )
    encoder = make_encoder(tokenizer)
    raw = Row(values, "a.jsonl:1")
    row = to_training(parse_row(raw, detect_format(raw)))
    (encoded,) = tokenize_rows(encoder, template, [row], "sft")
    if isinstance(encoded, RowError):
        raise encoded

    def reference(end: int, **options: bool) -> str:
        keys = {"tools": values.get("tools"), **values.get("chat_template_kwargs", {})}
        # transformers 5.20 does not yet pass `thinking` under its other name.
        aliased = [m | {"reasoning_content": m["thinking"]} if "thinking" in m else m for m in messages]
        return tokenizer.apply_chat_template(aliased[:end], tokenize=False, **keys, **options)

    def ids(text: str) -> list[int]:
        return tokenizer(text, add_special_tokens=False).input_ids

    # Each stretch of trained tokens, with the tokens before it.
    stretches = []
    for tokens, trained in encoded.sequences:
        edges = np.flatnonzero(np.diff(trained, prepend=False, append=False))
        stretches += [(tokens[:a].tolist(), tokens[:b].tolist()) for a, b in zip(edges[::2], edges[1::2], strict=True)]
    stretches = [(before, upto, tokenizer.decode(upto[len(before) :])) for before, upto in stretches]
    is_restored = False
    for index, message in enumerate(messages):
        own = labels(message, index)
        found = [stretch for stretch in stretches if any(label in stretch[2] for label in own)]
        if message["role"] != "assistant" or any(flag.items() <= message.items() for flag in OFF):
            assert not found, f"message {index} must be context"
            continue
        assert len(found) == 1, f"message {index} must be trained exactly once"
        ((before, upto, response),) = found
        assert all(response.count(label) == 1 for label in own), f"a part of message {index} is lost"
        prompt = reference(index, add_generation_prompt=True)
        assert before == ids(prompt), f"message {index} follows other tokens than in generation"
        opened = DialogueRow(row.messages[:index], "", row.columns)
        assert tokenize_rows(encoder, template, [opened], "prompt")[0].sequences[0].input_ids.tolist() == before
        assert response.rstrip().endswith((tokenizer.eos_token, *template.stop)) or upto != stretches[-1][1]

        as_last = reference(index + 1)
        rest = as_last[len(prompt) :]
        if not (as_last.startswith(prompt) and all(label in rest for label in own) and rest.count("</think>") < 2):
            is_restored = True
            continue
        # The tokens are those of the conversation as it is rendered up to this response, or up to a later one.
        texts = [reference(end + 1) for end in range(index, len(messages)) if messages[end]["role"] == "assistant"]
        wanted = [ids(text) for text in texts if text.startswith(prompt)]
        if wanted[0][: len(before)] != before:  # the end of the prompt merges with the response; generation decides
            wanted = [before + ids(text[len(prompt) :]) for text in texts if text.startswith(prompt)]
        end = len(wanted[0]) - 1  # a line break after the end mark is not trained
        wanted += [[*wanted[0][:length], tokenizer.eos_token_id] for length in (end, end + 1)]
        assert any(whole[: len(upto)] == upto for whole in wanted), f"message {index} has other tokens"
        if index == len(messages) - 1:
            assert "".join(rest.split()) in "".join(response.split()), "the end of the conversation is missing"
    return "restored" if is_restored else "whole" if len(encoded.sequences) == 1 else "per turn"


@pytest.mark.parametrize("sentencepiece", [False, True])
@pytest.mark.parametrize(
    ("name", "outcomes"),
    [
        ("plain", {"whole", "restored"}),
        ("keeps", {"whole"}),
        ("forgets", {"whole", "per turn"}),
        ("opens", {"whole", "per turn"}),
        ("strips", {"restored"}),
        ("numbers", {"whole", "restored"}),
        ("returns", {"whole", "per turn", "restored"}),
    ],
)
def test_random_conversations(name: str, outcomes: set[str], sentencepiece: bool) -> None:
    tokenizer = with_template(TEMPLATES[name], sentencepiece)
    rng = random.Random(f"{name} {sentencepiece}")
    seen = {compare(tokenizer, random_row(rng)) for _ in range(25)}
    assert seen == outcomes
