"""Whether a teacher suits a student, decided from their tokenizers and configs before any weights are loaded."""

from __future__ import annotations

from typing import Any

from rlhf_cli.errors import ModelError
from rlhf_cli.models.heads.lm_head import enable_loss
from rlhf_cli.models.load import meta_model
from rlhf_cli.models.tokenizer import PAD, tokenizer_of
from rlhf_cli.options.schema import DistillConfig
from rlhf_cli.store.artifacts import at_key, find
from rlhf_cli.training.run.data.inputs import TokenizerBundle
from rlhf_cli.training.run.model.start import find_start, policy_config

TEACHER = "distill.teacher"


def check_teacher(config: DistillConfig, bundle: TokenizerBundle) -> None:
    """Compare the two models.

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
        if enable_loss(meta_model(policy_config(teacher, config.model))).path == "logits":
            raise ModelError(
                f"{named} computes its logits in an unknown way, so they cannot be recovered from its hidden states;"
                " use `rlhf ppo method=distill`"
            )


def _vocabulary_difference(student: Any, teacher: Any) -> str | None:
    """Special tokens may have other roles: a base model and its instruction-tuned version often differ in their EOS."""
    ours, theirs = ({k: v for k, v in tokenizer.get_vocab().items() if k != PAD} for tokenizer in (student, teacher))
    if ours == theirs:
        return None
    token = min(token for token in ours.keys() | theirs.keys() if ours.get(token) != theirs.get(token))
    ids = f"{token!r} is {ours.get(token, 'missing')} in the student and {theirs.get(token, 'missing')} in the teacher"
    return f"{len(ours)} and {len(theirs)} tokens; {ids}"
