"""Render the prompts of distillation in the teacher's own chat template. The responses keep the student's tokens."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from itertools import chain
from typing import Any, NamedTuple

import numpy as np

from rlhf_cli.data.prepare.conversations import conversation_shape
from rlhf_cli.data.prepare.prompts import PreparedPrompts, Prompt
from rlhf_cli.data.render.renderer import TemplateRefusal
from rlhf_cli.data.render.templates import Template, describe, render, resolve_template
from rlhf_cli.data.render.tokenize import Encoder, make_encoder, tokenize_rows
from rlhf_cli.data.rows import DialogueRow, Message, RowError
from rlhf_cli.data.sample import Sample
from rlhf_cli.errors import DataError, ModelError
from rlhf_cli.models.architecture import context_length
from rlhf_cli.models.tokenizer import tokenizer_of
from rlhf_cli.options.schema import RlConfig
from rlhf_cli.store.artifacts import find
from rlhf_cli.training.run.data.inputs import TokenizerBundle
from rlhf_cli.training.run.model.start import find_start, policy_config

# With a system message, so that the default ones of two templates do not count as a difference.
PROBE = (Message("system", "Be brief."), Message("user", "Hello"))


class TeacherPrompts(NamedTuple):
    """The teacher's tokenizer and template.

    Attributes:
        context: The teacher's context length.
        truncated_length: The length of the student's prompts that have lost their start; None if none can.
    """

    encoder: Encoder
    template: Template
    context: int
    truncated_length: int | None

    def check(self, prompts: Iterable[Prompt]) -> None:
        """Raise DataError if the teacher's template rejects one of the prompts."""
        shapes = {conversation_shape(prompt.messages or (), prompt.columns): prompt for prompt in prompts}
        for prompt in shapes.values():
            self._token_ids(prompt)

    def rendered(self, sample: Sample) -> Sample:
        """Return the sample with the teacher's prompt."""
        room = self.context - len(sample.response_ids)
        if len(sample.prompt_ids) == self.truncated_length:
            room = min(room, len(sample.prompt_ids))
        return replace(sample, prompt_ids=self._token_ids(sample.prompt)[-room:])

    def _token_ids(self, prompt: Prompt) -> np.ndarray:
        if not prompt.messages:  # plain text has no template
            return prompt.token_ids
        row = DialogueRow(prompt.messages, prompt.source, prompt.columns)
        (found,) = tokenize_rows(self.encoder, self.template, [row], "prompt")
        if isinstance(found, RowError):
            raise DataError(f"distill.teacher: {found}")
        return found.sequences[0].input_ids


def open_teacher_prompts(config: RlConfig, bundle: TokenizerBundle, prompts: PreparedPrompts) -> TeacherPrompts | None:
    """Return None if there is no teacher, or if it reads the student's tokens.

    Raises:
        DataError: The teacher's template rejects a prompt.
        ModelError: The templates differ, and the student's is in the responses too, between their turns.
    """
    has_conversations = any(info.get("conversations") for info in prompts.info)
    if not (config.models.has_teacher and has_conversations):
        return None
    named = str(config.models.reference)
    artifact = find(named)
    tokenizer = tokenizer_of(artifact, None, config.model.trust_remote_code)
    own = resolve_template("auto", artifact.manifest or None, tokenizer)
    student = bundle.template
    system_prompt = config.data.system_prompt
    template = own._replace(
        arguments=(own.arguments or {}) | (student.arguments or {}) or None,
        system_prompt=own.system_prompt or student.system_prompt if system_prompt is None else system_prompt,
        strict_option=student.strict_option,
    )
    ends = [(each.bos_token, each.eos_token) for each in (tokenizer, bundle.tokenizer)]
    if template.name == "none" or (template.identity[1:] == student.identity[1:] and ends[0] == ends[1]):
        return None
    if config.iterations.is_generated and not config.environment.is_enabled:
        context = context_length(policy_config(find_start(named, None), config.model))
        truncated_length = config.data.max_prompt_length if config.data.overlong == "truncate" else None
        teacher = TeacherPrompts(make_encoder(tokenizer), template, context, truncated_length)
        teacher.check(chain(prompts.train, prompts.eval or ()))
        return teacher
    if student.strict_option and _rendered(template, tokenizer) != _rendered(student, bundle.tokenizer):
        raise ModelError(
            f"distill.teacher: with an environment or distill.responses=data, the teacher reads the student's chat"
            f" template, {describe(student)}, which differs from its own, {describe(template)}. Set data.template to"
            f" the teacher's, by name or as a .jinja file, or set {student.strict_option}=false to accept this"
        )
    return None


def _rendered(template: Template, tokenizer: Any) -> str | None:
    for messages in (PROBE, PROBE[1:]):
        try:
            return render(template, tokenizer.special_tokens_map, messages, True)
        except TemplateRefusal:
            continue
    return None
