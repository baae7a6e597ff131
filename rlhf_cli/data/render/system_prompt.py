"""Store a default system prompt in a chat template, as a Jinja statement before the template's own text.

The statement adds a message, so the template renders it like any other. The text is a JSON string, which Jinja reads
too, so nothing in it is executed.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping

from rlhf_cli.data.render.builtin_templates import Template, without_bos
from rlhf_cli.data.render.renderer import renderer_for

START = (
    "{# default system prompt #}{% if not messages or messages[0]['role'] not in ['system', 'developer'] %}"
    "{% set messages = [{'role': 'system', 'content': "
)
END = " }] + messages %}{% endif %}\n"  # Jinja trims the line break
STATEMENT = re.compile(f"{re.escape(START)}([^\n]*){re.escape(END)}")


def system_statement(template: Template, special_tokens: Mapping[str, str]) -> str:
    """Return the Jinja that gives a conversation the template's system prompt, or "" if it has none."""
    if not template.system_prompt:
        return ""
    content = renderer_for(template, special_tokens).system_message["content"]
    return START + json.dumps(content, ensure_ascii=False) + END


def saved_system_prompt(jinja: str) -> str:
    """Return the default system prompt of a saved template, or ""."""
    found = STATEMENT.match(without_bos(jinja))
    content = json.loads(found[1]) if found else ""
    return str(content if isinstance(content, str) else content[0]["text"])


def without_system_prompt(jinja: str) -> str:
    return STATEMENT.sub("", jinja, count=1)


def with_system_prompt(jinja: str, text: str) -> str:
    """Return a processor's own template with this default system prompt, after any statement for BOS."""
    jinja = without_system_prompt(jinja)
    source = without_bos(jinja)
    return jinja.removesuffix(source) + system_statement(Template("processor", source, system_prompt=text), {}) + source
