"""How earlier releases read the head of a transformers or PEFT model. Release 0.7.0 appended EOS to all plain text."""

from __future__ import annotations

from typing import Any

from rlhf_cli.data.render.score_token import OWN_TOKEN, ScoreToken


def earlier_token(token: ScoreToken, tokenizer: Any) -> ScoreToken:
    """Return the rule of release 0.7.0 for a model whose rule is `token` today."""
    if token.rule == "chat_or_text":
        return ScoreToken("transformers", token.pad_id)
    if token.rule != "text":
        return token
    pads_with_eos = token.pad_id is not None and token.pad_id == tokenizer.eos_token_id
    return ScoreToken("before_pad", token.pad_id) if pads_with_eos and not tokenizer.chat_template else OWN_TOKEN
