"""Distinguish the two formats on which a reward model can be trained: conversations in a template, and plain text."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, Literal

from rlhf_cli.data.render.renderer import MARK, renderer_for
from rlhf_cli.data.render.templates import Template

TRAINED_ON = "trained_on"  # in the manifest, and in config.json or an adapter's head_config.json
MOSTLY = 0.5  # of the texts; a few plain ones may quote a mark
Format = Literal["conversations", "text"]


def turn_marks(template: Template, tokenizer: Any) -> set[str]:
    """The strings, without whitespace, of which a text that is rendered in this template has at least one."""
    renderer = renderer_for(template, tokenizer.special_tokens_map)
    frame = renderer.frame
    first_line = frame.start.removeprefix(renderer.bos).strip().partition("\n")[0]
    marks = {first_line, frame.before_response, *re.findall(MARK, frame.after_question)}
    marks |= {tokenizer.decode(tokenizer.encode(mark, add_special_tokens=False)) for mark in marks}
    return {"".join(mark.split()) for mark in marks} - {"", renderer.bos, renderer.eos}


def is_rendered(text: str, marks: set[str]) -> bool:
    joined = "".join(text.split())
    return any(mark in joined for mark in marks)


def rendered_fraction(texts: Sequence[str], marks: set[str]) -> float:
    return sum(is_rendered(text, marks) for text in texts) / len(texts)
