"""Whether a teacher suits a student, decided from their tokenizers and configs before any weights are loaded."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from transformers import GenerationConfig

from rlhf_cli.artifacts import at_key, find
from rlhf_cli.data.render.renderer import TemplateRefusal
from rlhf_cli.data.render.templates import Template, render, resolve_template
from rlhf_cli.data.render.tokenize import make_encoder, response_end
from rlhf_cli.data.rows import Message
from rlhf_cli.errors import ModelError
from rlhf_cli.models.heads.lm_head import enable_loss
from rlhf_cli.models.load import meta_model
from rlhf_cli.models.tokenizer import PAD, tokenizer_of
from rlhf_cli.run.data.inputs import TokenizerBundle
from rlhf_cli.run.model.start import Start, find_start, policy_config
from rlhf_cli.schema import DistillConfig

TEACHER = "distill.teacher"
# With a system message, so that the default ones of two templates do not count as a difference.
PROBE = (Message("system", "Be brief."), Message("user", "Hello"))


class EndTokens(NamedTuple):
    """student: the token that ends its turn. teacher_only: those that end the teacher's, but not the student's."""

    student: int
    teacher_only: tuple[int, ...]


def check_teacher(config: DistillConfig, bundle: TokenizerBundle, say: Callable[[str], None]) -> EndTokens:
    """Compare the two models, and report differences in their templates and end tokens.

    Raises:
        ModelError: Their vocabularies differ, or the teacher does something unknown to its logits.
    """
    named = str(config.distill.teacher)
    with at_key(TEACHER):
        teacher = find_start(named, None)
        artifact = find(named)
        tokenizer = tokenizer_of(artifact, None, config.model.trust_remote_code)
        if difference := _vocabulary_difference(bundle.tokenizer, tokenizer):
            raise ModelError(
                f"{named} has a different tokenizer from the student ({difference}), but their distributions are"
                " compared token by token; use a teacher of the student's family, or run `rlhf sft` on responses"
                " from `rlhf generate`"
            )
        template = resolve_template("auto", artifact.manifest or None, tokenizer)
        template = template._replace(arguments=bundle.template.arguments)
        if enable_loss(meta_model(policy_config(teacher, config.model))).path == "logits":
            raise ModelError(
                f"{named} computes its logits in an unknown way, so they cannot be recovered from its hidden states;"
                " use `rlhf ppo method=distill`"
            )
    if template.name != "none" and _rendered(template, tokenizer) != _rendered(bundle.template, bundle.tokenizer):
        say(
            f"warning: the teacher reads prompts in the student's chat template ({bundle.template.name}), which"
            f" differs from its own ({template.name}), so it may predict poorly. Set data.template to the teacher's,"
            " by name or as a .jinja file"
        )
    student = find_start(config.model.path, config.model.revision)
    stopping = _end_ids(student, config, bundle.tokenizer, bundle.template)
    closing = response_end(make_encoder(bundle.tokenizer), bundle.template, "sft").tolist()
    end_id = next((token for token in closing if token in stopping), bundle.tokenizer.eos_token_id)
    teacher_only = tuple(sorted(_end_ids(teacher, config, tokenizer, template) - stopping))
    if teacher_only:
        own, *others = bundle.tokenizer.convert_ids_to_tokens([end_id, *teacher_only])
        say(
            f"end of turn: the teacher also ends with {', '.join(others)}, which would not stop the student, so the"
            f" student is trained to predict {own} there"
        )
    return EndTokens(end_id, teacher_only)


def _vocabulary_difference(student: Any, teacher: Any) -> str | None:
    """Special tokens may have other roles: a base model and its instruction-tuned version often differ in their EOS."""
    ours, theirs = ({k: v for k, v in tokenizer.get_vocab().items() if k != PAD} for tokenizer in (student, teacher))
    if ours == theirs:
        return None
    token = min(token for token in ours.keys() | theirs.keys() if ours.get(token) != theirs.get(token))
    ids = f"{token!r} is {ours.get(token, 'missing')} in the student and {theirs.get(token, 'missing')} in the teacher"
    return f"{len(ours)} and {len(theirs)} tokens; {ids}"


def _rendered(template: Template, tokenizer: Any) -> str | None:
    for messages in (PROBE, PROBE[1:]):
        try:
            return render(template, tokenizer.special_tokens_map, messages, True)
        except TemplateRefusal:
            continue
    return None


def _end_ids(start: Start, config: DistillConfig, tokenizer: Any, template: Template) -> set[int]:
    """The tokens at which a model's generation stops; see `rollout.stops.find_stops`."""
    try:
        generation = GenerationConfig.from_pretrained(start.path, revision=start.revision)
    except OSError:  # the file is optional
        generation = GenerationConfig.from_model_config(policy_config(start, config.model))
    declared = generation.eos_token_id if isinstance(generation.eos_token_id, list) else [generation.eos_token_id]
    added = tokenizer.get_added_vocab()
    ids = {tokenizer.eos_token_id, *declared, *(added.get(text) for text in template.stop)}
    return {token for token in ids if token is not None and 0 <= token < len(tokenizer)}
