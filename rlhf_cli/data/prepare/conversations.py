"""Compare the conversations of a stage with those that its model was trained on, and record them for later stages."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from hashlib import blake2b
from typing import Any

from rlhf_cli.common.notices import notify
from rlhf_cli.data.render.builtin_templates import NONE, PROMPTS, TRANSCRIPTS, TURNS, Template
from rlhf_cli.data.rows import Message
from rlhf_cli.options.schema.data import TemplatedSourceConfig

Info = Mapping[str, Any]  # see Source.as_info


def conversation_kind(messages: Sequence[Message]) -> str:
    """Return TRANSCRIPTS, TURNS or PROMPTS for a conversation, which may lack its last response."""
    if any(message.written for message in messages):
        return TRANSCRIPTS
    return TURNS if any(message.role != "assistant" for message in messages[1:]) else PROMPTS


def system_digest(text: str) -> str:
    """Identify a system message without storing it, since it may be private."""
    return blake2b(text.encode("utf-8", "surrogatepass"), digest_size=8).hexdigest()


def missing_marks(template: Template, kinds: Collection[str], key: str) -> str | None:
    """Return a warning if `none` gives conversations a form that the model has never read. `key` sets the template."""
    if template.jinja != NONE:
        return None
    kinds = _as_rendered(template, kinds)
    if template.has_read == (TRANSCRIPTS,) and kinds - {TRANSCRIPTS}:
        return (
            "the model was trained on Human/Assistant transcripts, but it has no chat template, so other conversations"
            f" lack these marks. Set {key}=transcript"
        )
    if TURNS in kinds and TURNS not in template.has_read:
        return (
            "the turns of conversations are joined without any marks, because the model has no chat template. Train it"
            f" with one in `rlhf sft` or `rlhf rm`, or set {key}=none to accept this"
        )
    return None


def warn_of_other_format(data: TemplatedSourceConfig, template: Template, infos: Sequence[Info]) -> None:
    """Warn of each source whose conversations lack marks or a system prompt, unless the user has chosen that."""
    for info in _with_conversations(infos):
        problem = missing_marks(template, info["conversations"], "data.template")
        if problem and data.template == "auto":
            notify("other_format", f"data: {info['path']}: {problem}")
        if template.row_system and data.system_prompt is None and "system_digests" not in info:
            notify(
                "other_format",
                f"data: {info['path']}: no row has a system message, but the model was trained with the same one in"
                " every row. Set data.system_prompt to that text, or to '' to accept this",
            )


def trained_template(data: TemplatedSourceConfig, template: Template, infos: Sequence[Info]) -> Template:
    """Return the template to record and to save for a model that is trained on these sources."""
    sources = _with_conversations(infos)
    digests = {digest for info in sources for digest in info.get("system_digests", [""])}
    if sources:
        is_needed = len(digests) == 1 and digests != {system_digest(template.system_prompt)}
        template = template._replace(row_system=digests.pop() if is_needed else "")
    if template.jinja != NONE:
        return template
    kinds = _as_rendered(template, {kind for info in sources for kind in info["conversations"]})
    kinds |= set(template.has_read)
    if data.template == "none" and any("conversation" in info["formats"] for info in sources):
        kinds.add(TURNS)  # the user has chosen to join messages, however few
    return with_conversations_read(template, kinds)


def warn_of_joined_episodes(data: TemplatedSourceConfig, template: Template) -> None:
    """Warn if the turns that an environment adds would lack marks, unless the user has chosen that."""
    if data.template == "auto" and (problem := missing_marks(template, [TURNS], "data.template")):
        notify("other_format", f"environment: {problem}")


def with_conversations_read(template: Template, kinds: Collection[str]) -> Template:
    """For `none`. A model that has read only plain text gets no system prompt."""
    return template._replace(has_read=tuple(sorted(kinds)), system_prompt=template.system_prompt if kinds else "")


def _with_conversations(infos: Sequence[Info]) -> list[Info]:
    return [info for info in infos if info.get("conversations")]


def _as_rendered(template: Template, kinds: Collection[str]) -> set[str]:
    """A default system prompt is one more turn, and a transcript without its marks is just turns."""
    is_joined = {PROMPTS: bool(template.system_prompt), TRANSCRIPTS: template.drops_marks}
    return {TURNS if is_joined.get(kind) else kind for kind in kinds}
