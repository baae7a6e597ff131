"""Store a default system prompt and default arguments in a chat template, as Jinja statements before its own text.

The first statement adds a message, so the template renders it like any other. All values are literals, so nothing in
them is executed.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import Any

from jinja2.sandbox import ImmutableSandboxedEnvironment

from rlhf_cli.data.render.builtin_templates import Template, without_bos
from rlhf_cli.data.render.renderer import renderer_for

START = (
    "{# default system prompt #}{% if not messages or messages[0]['role'] not in ['system', 'developer'] %}"
    "{% set messages = [{'role': 'system', 'content': "
)
END = " }] + messages %}{% endif %}\n"  # Jinja trims the line break
SYSTEM_STATEMENT = re.compile(f"{re.escape(START)}([^\n]*){re.escape(END)}")
ARGUMENT_STATEMENT = re.compile(r"\{# default argument #\}\{% if [\w ]+ %\}\{% set (\w+) = (.*) %\}\{% endif %\}\n")


def default_statements(template: Template, special_tokens: Mapping[str, str]) -> str:
    """Return the Jinja that gives a conversation the template's system prompt and arguments, unless it has its own."""
    renderer = renderer_for(template, special_tokens)
    statements = []
    if template.system_prompt:
        statements.append(START + json.dumps(renderer.system_message["content"], ensure_ascii=False) + END)
    for name, value in (template.arguments or {}).items():
        if name not in renderer.unread_arguments and name.isidentifier():
            is_unset = f"{name} is not defined or {name} is none"  # transformers always passes tools and documents
            statements.append(f"{{# default argument #}}{{% if {is_unset} %}}{assignment(name, value)}{{% endif %}}\n")
    return "".join(statements)


def saved_system_prompt(jinja: str) -> str:
    """Return the default system prompt of a saved template, or ""."""
    found = SYSTEM_STATEMENT.match(without_bos(jinja))
    content = json.loads(found[1]) if found else ""
    return str(content if isinstance(content, str) else content[0]["text"])


def saved_arguments(jinja: str) -> dict[str, Any]:
    """Return the default arguments of a saved template."""
    parse = ImmutableSandboxedEnvironment().compile_expression
    return {name: parse(literal)() for name, literal in ARGUMENT_STATEMENT.findall(jinja)}


def without_defaults(jinja: str) -> str:
    return ARGUMENT_STATEMENT.sub("", SYSTEM_STATEMENT.sub("", jinja, count=1))


def with_defaults(jinja: str, system_prompt: str, arguments: dict[str, Any] | None) -> str:
    """Return a processor's own template with these defaults, after any statement for BOS."""
    jinja = without_defaults(jinja)
    source = without_bos(jinja)
    template = Template("processor", source, arguments=arguments, system_prompt=system_prompt)
    return jinja.removesuffix(source) + default_statements(template, {}) + source


def assignment(name: str, value: Any) -> str:
    return f"{{% set {name} = {_literal(value)} %}}"


def _literal(value: Any) -> str:
    """A JSON value in Jinja's syntax, which differs only in `none`."""
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{_literal(key)}: {_literal(item)}" for key, item in value.items()) + " }"
    if isinstance(value, list | tuple):
        return "[" + ", ".join(map(_literal, value)) + "]"
    return "none" if value is None else json.dumps(value, ensure_ascii=False)
