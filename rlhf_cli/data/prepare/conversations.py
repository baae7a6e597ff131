"""Compare the conversations of a stage with those that its model was trained on, and record them for later stages."""

from __future__ import annotations

from collections.abc import Collection, Hashable, Mapping, Sequence
from typing import Any

from rlhf_cli.data.read.sources import paths_of
from rlhf_cli.data.render.builtin_templates import NONE, PROMPTS, TRANSCRIPTS, TURNS, Template
from rlhf_cli.data.rows import DOCUMENTS, TEMPLATE_ARGUMENTS, TOOLS, Message
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema.data import TemplatedSourceConfig

Info = Mapping[str, Any]  # see Source.as_info


def conversation_kind(messages: Sequence[Message]) -> str:
    """Return TRANSCRIPTS, TURNS or PROMPTS for a conversation, which may lack its last response."""
    if any(message.written for message in messages):
        return TRANSCRIPTS
    return TURNS if any(message.role != "assistant" for message in messages[1:]) else PROMPTS


def conversation_shape(messages: Sequence[Message], columns: Mapping[str, Any]) -> Hashable:
    """Return what decides whether a template renders all of a prompt, so that one prompt of each shape can be tried."""
    parts = tuple((message.role, len(message.tool_calls), bool(message.images)) for message in messages)
    return (
        parts,
        conversation_kind(messages),
        *(bool(columns.get(name)) for name in (TOOLS, DOCUMENTS, TEMPLATE_ARGUMENTS)),
    )


def missing_marks(template: Template, kinds: Collection[str], key: str) -> str | None:
    """Return the problem if `none` gives conversations a form that the model has not read. `key` sets the template."""
    if template.jinja != NONE or not template.strict_option:
        return None
    kinds = _as_rendered(template, kinds)
    accept = f"set {template.strict_option}=false to accept this"
    if template.has_read == (TRANSCRIPTS,) and kinds - {TRANSCRIPTS}:
        return (
            "the model was trained on Human/Assistant transcripts, but it has no chat template, so other conversations"
            f" would lack these marks. Set {key}=transcript, or {accept}"
        )
    if TURNS in kinds and TURNS not in template.has_read:
        return (
            "the turns of conversations would be joined without any marks, because the model has no chat template."
            f" Train it with one in `rlhf sft` or `rlhf rm`, or {accept}"
        )
    return None


def check_marks(data: TemplatedSourceConfig, template: Template, infos: Sequence[Info]) -> None:
    """Raise DataError for a source whose conversations would lack marks, unless the user has chosen that."""
    for info in _with_conversations(infos) if data.template == "auto" else ():
        if problem := missing_marks(template, info["conversations"], "data.template"):
            raise DataError(f"{info['path']}: {problem}")


def check_episode_marks(data: TemplatedSourceConfig, template: Template) -> None:
    """`check_marks` for the turns that an environment adds."""
    check_marks(data, template, [{"path": "environment", "conversations": [TURNS]}])


def trained_template(data: TemplatedSourceConfig, template: Template, infos: Sequence[Info]) -> Template:
    """Return the template to record and to save for a model that is trained on these sources."""
    shared = {info.get("shared_system", "") for info in _with_conversations(infos[: len(paths_of(data.path))])}
    if len(shared) == 1 and data.system_prompt is None:
        template = template._replace(shared_system=shared.pop())
    if template.jinja != NONE:
        return template
    sources = _with_conversations(infos)
    kinds = _as_rendered(template, {kind for info in sources for kind in info["conversations"]})
    kinds |= set(template.has_read)
    if data.template == "none" and any("conversation" in info["formats"] for info in sources):
        kinds.add(TURNS)  # the user has chosen to join messages, however few
    return with_conversations_read(template, kinds)


def with_conversations_read(template: Template, kinds: Collection[str]) -> Template:
    """For `none`. A model that has read only plain text gets no system prompt."""
    return template._replace(has_read=tuple(sorted(kinds)), system_prompt=template.system_prompt if kinds else "")


def _with_conversations(infos: Sequence[Info]) -> list[Info]:
    return [info for info in infos if info.get("conversations")]


def _as_rendered(template: Template, kinds: Collection[str]) -> set[str]:
    """A default system prompt is one more turn, and a transcript without its marks is just turns."""
    is_joined = {PROMPTS: bool(template.system_prompt), TRANSCRIPTS: template.drops_marks}
    return {TURNS if is_joined.get(kind) else kind for kind in kinds}
