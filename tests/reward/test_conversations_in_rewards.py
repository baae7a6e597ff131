"""Reward models read a conversation with its tools, template arguments and reasoning, as transformers renders it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoModelForSequenceClassification, AutoTokenizer

from rlhf_cli.data.render.templates import resolve_template, scored_templates
from rlhf_cli.data.render.tokenize import encode_prompt, make_encoder
from rlhf_cli.data.rows import Message
from rlhf_cli.reward import open_reward
from rlhf_cli.reward.model.source import decoder_inputs
from rlhf_cli.reward.source import ScoredText, response_format
from tests.support.chat_templates import TEMPLATES, with_template
from tests.support.reward_models import write_decoder

TOOLS = [{"type": "function", "function": {"name": "f"}}]
CALL = {"type": "function", "function": {"name": "f", "arguments": {"x": 1}}}
PROMPT = [
    {"role": "user", "content": "a"},
    {"role": "assistant", "content": "", "reasoning_content": "t", "tool_calls": [CALL]},
    {"role": "tool", "content": "2"},
]


@pytest.mark.parametrize("is_published", [False, True])
def test_scores_are_those_of_transformers(is_published: bool, tmp_path: Path) -> None:
    tokenizer = with_template(TEMPLATES["forgets"])
    template = resolve_template("auto", None, tokenizer)
    jinja = template.jinja if is_published else scored_templates(template, tokenizer.special_tokens_map)
    write_decoder(tmp_path / "rm", tokenizer=tokenizer, jinja=jinja)
    response = "<think>\nu\n</think>\n\nb"
    chat = [*PROMPT, {"role": "assistant", "content": response}]
    inputs = AutoTokenizer.from_pretrained(tmp_path / "rm").apply_chat_template(chat, tools=TOOLS, return_tensors="pt")
    assert (inputs["input_ids"][0, -1] == tokenizer.eos_token_id) != is_published
    with torch.no_grad():
        expected = AutoModelForSequenceClassification.from_pretrained(tmp_path / "rm")(inputs["input_ids"]).logits
    scores = open_reward(tmp_path / "rm").score([PROMPT], [response], {"tools": [TOOLS]})
    assert scores == pytest.approx([expected.item()], abs=1e-5)


@pytest.mark.parametrize(("name", "reuses"), [("opens", True), ("strips", False)])
def test_generated_tokens_are_reused_only_if_the_template_keeps_the_text(name: str, reuses: bool) -> None:
    tokenizer: Any = with_template(TEMPLATES[name])
    template = resolve_template("auto", None, tokenizer)
    encoder = make_encoder(tokenizer)
    prompt = (Message("user", "a"),)
    response = "t\n</think>\n\na floor"
    by_letter = [i for letter in response for i in tokenizer(letter).input_ids]  # not how the tokenizer would cut it
    generated = (*encode_prompt(encoder, template, prompt).tolist(), *by_letter)
    policy = response_format(tokenizer, template)
    texts = [ScoredText(prompt, response, token_ids=generated, format=policy), ScoredText(prompt, response)]
    from_tokens, from_text = decoder_inputs(encoder, template, policy.tokenizer_digest, texts, 999).token_ids
    assert tokenizer.decode(from_tokens) == tokenizer.decode(from_text)
    assert (from_tokens != from_text) == reuses
