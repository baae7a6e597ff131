"""Find a model's format of tool calls.

None is selected by a model's name: a format is used only if it reads back a call that the chat template rendered.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from transformers.utils.chat_parsing.response_templates import load_response_template

from rlhf_cli.data.render.renderer import ASKED, CALL_ID, FUNCTION, THINK, VALUE, Renderer, TemplateRefusal
from rlhf_cli.data.render.turns import render_turn
from rlhf_cli.data.rows import Message
from rlhf_cli.environment.calls.formats import FORMATS, CallFormat, literal_block
from rlhf_cli.environment.calls.response_template import PROBE_TEXT, template_blocks, template_format
from rlhf_cli.environment.calls.turn import parse_turn
from rlhf_cli.errors import ModelError

PROBE_ARGUMENTS = {"zqcount": 12, "zqtext": PROBE_TEXT}
PROBE_PROPERTIES = {
    "zqcount": {"type": "integer", "description": "n"},
    "zqtext": {"type": "string", "description": "t"},
}
PROBE_PARAMETERS = {"type": "object", "properties": PROBE_PROPERTIES, "required": list(PROBE_PROPERTIES)}
PROBE_TOOL = {
    "type": "function",
    "function": {"name": FUNCTION, "description": "A tool.", "parameters": PROBE_PARAMETERS},
}


def find_format(renderer: Renderer, tokenizer: Any) -> CallFormat:
    """The format in which the chat template renders calls. Raises ModelError if there is none, or it is unknown."""
    advice = "or fine-tune the model with `rlhf sft data.template=chatml_tools`"
    unsupported = f"environment: the chat template ({renderer.template.name}) does not support tools"
    call = {"id": CALL_ID, "type": "function", "function": {"name": FUNCTION, "arguments": PROBE_ARGUMENTS}}
    messages = [ASKED, Message("assistant", "", tool_calls=(call,))]
    try:
        renderer.check([*messages, Message("tool", VALUE)], [PROBE_TOOL])
        turn = render_turn(renderer, messages, [PROBE_TOOL]).response
    except TemplateRefusal as error:
        raise ModelError(f"{unsupported}; use a model whose template does, {advice}") from error
    if not renderer.renders_tools:
        raise ModelError(
            f"{unsupported}: it renders calls, but no tool definitions. Set data.template to a .jinja copy of it that"
            f" also prints the variable `tools`, {advice}"
        )
    marks = [mark for mark in (renderer.eos, *renderer.template.stop) if mark]
    end = re.search("|".join(map(re.escape, marks)) + r"|\Z", turn)
    assert end is not None
    text = turn[: end.start()]
    for candidate in _candidates(renderer, tokenizer, text, end[0]):
        parsed = parse_turn(candidate, renderer, text, end[0], [PROBE_TOOL])
        if [found["function"] for found in parsed.message.tool_calls] == [call["function"]]:
            return candidate
    raise ModelError(
        f"environment: the chat template ({renderer.template.name}) renders tool calls in an unsupported format:"
        f" {turn.strip()[:200]!r}. Add a `response_template` for it to the model's tokenizer_config.json, {advice}"
    )


def _candidates(renderer: Renderer, tokenizer: Any, probe: str, end: str) -> Iterator[CallFormat]:
    """The built-in formats come first, because only they know where a closing mark is part of an argument."""
    known = (renderer.reasoning_block, THINK)
    blocks = tuple(literal_block(*block) for block in known)
    template = None
    with suppress(ValueError):  # there is none, or it is invalid
        template = load_response_template(getattr(tokenizer, "response_template", None))
    declared = template_blocks(template, known) if template else ()
    for format in FORMATS:
        if format.content is not None:  # channels, which the renderer mistakes for the marks of reasoning
            yield format
        else:
            # `str` keeps all text, but separates the reasoning of a last turn, whose marks rewards may not know.
            yield format._replace(blocks=format.blocks + blocks + declared, content=str if declared else None)
    if template is not None:
        frame = renderer.frame
        try:
            format = template_format(template, probe + end, frame.generation_prompt + frame.lead + frame.closing + end)
        except ValueError, LookupError:
            return
        yield format._replace(blocks=declared or blocks)
