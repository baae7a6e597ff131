"""An Ollama Modelfile with the chat template of training.

Ollama renders Go templates, not Jinja. We render probe conversations to find the text between each pair of roles,
confirm that these separators reproduce longer conversations, and write a Go template that prints them.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from rlhf_cli.data.render.clock import printed_times
from rlhf_cli.data.render.renderer import THOUGHT, Renderer, TemplateRefusal
from rlhf_cli.data.rows import Message
from rlhf_cli.errors import ModelError
from rlhf_cli.stages.export.probes import CONVERSATIONS
from rlhf_cli.stages.export.source import Source

START = "start"
END = "end"
# Role sequences that contain every pair of roles. Ollama joins consecutive messages of one role before it renders.
REQUIRED_ROLES = ("user assistant user", "system user")
OPTIONAL_ROLES = (
    "assistant user",
    "system assistant user",
    "user system user",
    "user assistant system user",
)
# `ollama create` gives these architectures a built-in renderer, which ignores TEMPLATE (server/create.go in 0.24).
BUILT_IN_RENDERERS = ("gemma4", "laguna", "nemotron_h")
# With a projector, Ollama 0.24 runs its own older copy of llama.cpp, which crashes on Qwen3-VL and lacks Qwen3.5.
TAKE_PROJECTOR = ("gemma3", "glm4v", "idefics3", "qwen2_5_vl", "qwen2_vl", "smolvlm")
# Ollama's name -> (transformers' name, the value that turns it off). Ollama's own defaults are not neutral.
SAMPLING = {
    "temperature": ("temperature", 1.0),
    "top_k": ("top_k", 0),
    "top_p": ("top_p", 1.0),
    "min_p": ("min_p", 0.0),
    "repeat_penalty": ("repetition_penalty", 1.0),
}
# A word that a template may look for in a message, such as SmolLM3's "/no_think".
LITERAL = re.compile(r"""(?<=["'])[^\s"'\\]{2,40}(?=["'])""")

Separators = dict[tuple[str, str], str]  # (previous role or START, next role or END) -> the text between them


class OllamaChat(NamedTuple):
    """A chat template in Ollama's terms. warnings: where its prompts can differ from those of training."""

    separators: Separators
    stops: list[str]
    warnings: list[str]


def derive_chat(source: Source) -> OllamaChat:
    """Translate the template of training. Raises ModelError if a Modelfile cannot express it."""
    if source.config.model_type.startswith(BUILT_IN_RENDERERS):
        raise _rejection(f"Ollama ignores the TEMPLATE of a {source.config.model_type} model and uses its own")
    renderer = source.renderer
    separators: Separators = {}
    for roles in REQUIRED_ROLES:
        separators = _separators(renderer, roles.split()) | separators
    if (START, "user") not in separators:
        raise _rejection("the chat template does not render each message of a conversation once and in order")
    for name in source.prompts():
        messages = CONVERSATIONS[name][:-1]
        is_supported = (START, messages[0].role) in separators
        if is_supported and render(separators, messages) != renderer.prompt(messages):
            raise _rejection(f"the chat template's text depends on more than the roles of adjacent messages ({name})")
    for roles in OPTIONAL_ROLES:
        found = _separators(renderer, roles.split())
        if all(separators.get(pair, text) == text for pair, text in found.items()):
            separators |= found
    warnings = list(_warnings(source, separators))  # while the separators still have the template's BOS token
    if source.adds_bos:  # Ollama adds it, even to a prompt that has one
        separators |= {pair: text.removeprefix(renderer.bos) for pair, text in separators.items() if pair[0] == START}
    stops = list(dict.fromkeys([*source.template.stop, source.tokenizer.eos_token]))
    for stop in stops:
        if _quoted(stop) is None:
            raise _rejection(f"the stop string {stop!r} cannot be quoted")
    return OllamaChat(separators, stops, warnings)


def render(separators: Separators, messages: Sequence[Message]) -> str:
    """The prompt that the Go template prints."""
    roles = [START, *(message.role for message in messages)]
    turns = [separators[role, message.role] + message.content for role, message in zip(roles, messages, strict=False)]
    return "".join(turns) + separators[roles[-1], END]


def modelfile_text(
    chat: OllamaChat, gguf_name: str, generation: Mapping[str, Any], projector_name: str | None = None
) -> str:
    """The Modelfile. generation: the contents of the model's generation_config.json."""
    lines = [f"FROM ./{name}" for name in (gguf_name, projector_name) if name]
    lines.append(f'TEMPLATE """{_go_template(chat.separators)}"""')
    if system := _default_system(chat.separators):
        lines.append(f"SYSTEM {system}")
    lines += [f"PARAMETER stop {_quoted(stop)}" for stop in chat.stops]
    values = {name: off if generation.get(key) is None else generation[key] for name, (key, off) in SAMPLING.items()}
    if not generation.get("do_sample"):
        values["temperature"] = 0.0
    lines += [f"PARAMETER {name} {value}" for name, value in values.items()]
    return "\n".join(lines) + "\n"


def _separators(renderer: Renderer, roles: Sequence[str]) -> Separators:
    """The separators of one conversation; empty if the template rejects it, or drops, repeats or moves a message."""
    messages = [Message(role, f"Zq{letter}text") for role, letter in zip(roles, "abcdef", strict=False)]
    try:
        rest = renderer.prompt(messages)
    except TemplateRefusal:
        return {}
    if any(rest.count(message.content) != 1 for message in messages):
        return {}
    found: Separators = {}
    previous = START
    for message in messages:
        before, content, rest = rest.partition(message.content)
        if not content or found.setdefault((previous, message.role), before) != before:
            return {}
        previous = message.role
    return found | {(previous, END): rest}


def _warnings(source: Source, separators: Separators) -> Iterator[str]:
    renderer = source.renderer
    if times := printed_times(source.template):
        yield f"the chat template prints the date; the Modelfile always gives that of the export ({times[0]})"
    if (START, "system") not in separators:
        yield "the chat template has no system prompt; Ollama will reject a request that has one"
    block = renderer.reasoning_block
    padded = " Zqpadded \n"
    if _roles_that_differ(renderer, separators, padded):
        yield "the chat template trims whitespace around messages; the Modelfile cannot"
    marks = (block.opening.strip(), block.closing.strip())  # they have a warning of their own
    for word in dict.fromkeys(word for word in LITERAL.findall(source.template.jinja) if word not in marks):
        if roles := _roles_that_differ(renderer, separators, f"Zqbefore {word} Zqafter", ("system", "user")):
            yield f"the chat template reacts to {word!r} in a {roles[0]} message; the Modelfile cannot"
    with suppress(TemplateRefusal):
        response = Message("assistant", f"{block.opening}{THOUGHT}{block.closing}Yes.")
        text = renderer.prompt([Message("user", "How?"), response, Message("user", "Why?")])
        if THOUGHT not in text:
            yield "the chat template removes the reasoning of earlier responses; the Modelfile cannot"
    if renderer.renders_tools:
        yield "the Modelfile does not render tools; serve tool calls with llama-server"


def _roles_that_differ(
    renderer: Renderer, separators: Separators, content: str, roles: Sequence[str] = ("system", "user", "assistant")
) -> list[str]:
    """The roles for which a message with this content is rendered differently by the template and the Modelfile."""
    conversation = ["system"] * ((START, "system") in separators) + ["user", "assistant", "user"]
    differing = []
    for changed in roles:
        messages = [Message(role, content if role == changed else "Zqtext") for role in conversation]
        with suppress(TemplateRefusal):
            if render(separators, messages) != renderer.prompt(messages):
                differing.append(changed)
    return differing


def _go_template(separators: Separators) -> str:
    lines = [f'{{{{- $previous := "{START}" }}}}', "{{- range .Messages }}"]
    keyword = "if"
    for (previous, role), text in separators.items():
        if role != END:
            lines.append(f'{{{{- {keyword} and (eq $previous "{previous}") (eq .Role "{role}") }}}}')
            lines.append(f"{{{{- {_go_string(text)} }}}}{{{{ .Content }}}}{{{{ $previous = .Role }}}}")
            keyword = "else if"
    lines += [
        '{{- else if eq .Role "assistant" }}{{/* Ollama has dropped its question to fit the context */}}',
        # Go templates have no other way to fail than to call a template that does not exist.
        '{{- else }}{{ template "this model was not trained on this order of roles" . }}',
        "{{- end }}",
        "{{- end }}",
        f'{{{{- if eq $previous "user" }}}}{{{{ {_go_string(separators["user", END])} }}}}{{{{ end }}}}',
    ]
    return "\n".join(lines)


def _go_string(text: str) -> str:
    """A Go string literal. It never has three quotes in a row, or a character that the Modelfile parser drops."""
    escapes = {"\\": "\\\\", '"': '\\"', "\n": "\\n"}
    characters = [escapes.get(char) or (char if char.isprintable() else f"\\U{ord(char):08x}") for char in text]
    return '"' + "".join(characters) + '"'


def _default_system(separators: Separators) -> str | None:
    """The quoted default system prompt, for `ollama show`. The template prints it even without a SYSTEM line."""
    if (START, "system") not in separators:
        return None
    before = separators[START, "system"]
    after = separators["system", "user"]
    whole = separators[START, "user"]
    system = whole.removeprefix(before).removesuffix(after)
    return _quoted(system) if system and before + system + after == whole else None


def _quoted(text: str) -> str | None:
    """A Modelfile value, or None if there is none for this text: the format has no escapes."""
    if '"""' in text or not text.replace("\n", "").isprintable():
        return None
    return f'"""{text}"""' if '"' in text or "\n" in text else f'"{text}"'


def _rejection(reason: str) -> ModelError:
    return ModelError(
        f"export.modelfile: a Modelfile cannot express the prompts of this model: {reason}."
        " Set export.modelfile=false to export the GGUF file alone, which llama-server can serve"
    )
