"""Recover a user's message from a rendered prompt, for display. Tokenized datasets no longer have their messages."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from rlhf_cli.data.render.renderer import ANSWER, ASKED, QUESTION, TemplateRefusal, renderer_for
from rlhf_cli.data.render.templates import Template
from rlhf_cli.data.rows import Message

# Conversations that put the user's message after each kind of text that can precede it.
OPENINGS = (
    [ASKED],
    [Message("system", ANSWER), ASKED],
    [Message("user", "Hello"), Message("assistant", ANSWER), ASKED],
)


def last_user_message(prompt: str, template: Template, tokenizer: Any) -> str:
    """Strip the template's text and earlier turns from a decoded prompt. Plain text only loses its special tokens."""

    def spellings(text: str) -> list[str]:
        """Some tokenizers decode with other whitespace than they were given."""
        decoded = tokenizer.decode(tokenizer.encode(text, add_special_tokens=False))
        return [spelling.strip() for spelling in (text, decoded) if spelling.strip()]

    renderer = renderer_for(template, tokenizer.special_tokens_map)
    openings = []
    for messages in OPENINGS:
        with suppress(TemplateRefusal):
            before, is_found, _ = renderer.prompt(messages).partition(QUESTION)
            openings += spellings(before.rpartition(ANSWER)[2]) if is_found else []
    frame = renderer.frame
    for closing in (*spellings(frame.generation_prompt), *spellings(frame.before_response)):
        if closing in prompt:
            prompt = prompt.rpartition(closing)[0]
            start = max((prompt.rfind(text) + len(text) for text in openings if text in prompt), default=0)
            prompt = prompt[start:]
            break
    for token in tokenizer.all_special_tokens:
        prompt = prompt.replace(token, "")
    return prompt.strip()
