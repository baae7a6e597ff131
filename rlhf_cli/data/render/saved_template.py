"""Build the chat template to save with a model, so that `apply_chat_template` gives the tokens of training."""

from __future__ import annotations

from typing import Any

from rlhf_cli.data.render.builtin_templates import BOS_STATEMENTS, Template, without_bos
from rlhf_cli.data.render.defaults import default_statements, without_defaults
from rlhf_cli.data.render.renderer import ANSWER, ASKED, renderer_for
from rlhf_cli.data.render.score_token import OWN_TOKEN, ScoreToken, tokenize_scored
from rlhf_cli.data.render.templates import DIALOGUE, UNUSED
from rlhf_cli.data.render.tokenize import make_encoder, tokenize_rows
from rlhf_cli.data.rows import DialogueRow, Message, RowError

USED_IN_TRAINING = ("default", "tool_use", DIALOGUE)  # among the named templates of a tokenizer


def saved_template(template: Template, tokenizer: Any, token: ScoreToken | None = None) -> str | dict[str, str] | None:
    """Return the saved tokenizer's `chat_template`. `token` is the scored token of a reward model."""
    template = template.as_saved()
    if template.name == "none" and not (tokenizer.chat_template or template.system_prompt):
        return None
    is_own = template.name == "tokenizer"
    saved: str | dict[str, str] = tokenizer.chat_template if is_own else template.jinja
    if token is not None:
        saved = token.saved_templates(template, tokenizer.special_tokens_map) or saved
    is_left_to_processor = is_own and "image" in template.jinja and not template.bos_text  # as in LLaVA
    bos = "" if is_left_to_processor else bos_statement(template, tokenizer, token)
    statements = bos + default_statements(template, tokenizer.special_tokens_map)

    def as_saved(jinja: str) -> str:
        return statements + without_bos(without_defaults(jinja))

    if isinstance(saved, str):
        return as_saved(saved)
    if template.name == "none" and token == OWN_TOKEN and tokenizer.chat_template:
        own = tokenizer.chat_template
        earlier = own if isinstance(own, str) else own.get(UNUSED) or own.get(DIALOGUE) or own.get("default")
        saved = saved | {UNUSED: earlier} if earlier else saved
    return {name: as_saved(jinja) if name in USED_IN_TRAINING else jinja for name, jinja in saved.items()}


def bos_statement(template: Template, tokenizer: Any, token: ScoreToken | None = None) -> str:
    """Return the Jinja for the BOS token that training puts before the template's text, or "" if it adds none."""
    encoder = make_encoder(tokenizer)
    renderer = renderer_for(template, tokenizer.special_tokens_map)
    for system in ((), (Message("system", "Be brief."),)):  # some templates require one
        rows = [DialogueRow((*system, ASKED, Message("assistant", ANSWER)), "probe")]
        if token is None:
            (found,) = tokenize_rows(encoder, template, rows, "sft")
        else:
            (found,) = tokenize_scored(encoder, template, token, rows)
        if isinstance(found, RowError):
            continue
        start = found.sequences[0].input_ids[:2].tolist()
        text = renderer.text(rows[0].messages)
        if start[0] != tokenizer.bos_token_id or text.startswith(renderer.bos):
            return ""
        for space, statement in BOS_STATEMENTS.items():
            if tokenizer.encode(renderer.bos + space + text, add_special_tokens=False)[:2] == start:
                return statement
        return BOS_STATEMENTS[""]
    return ""
