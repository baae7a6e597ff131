"""How earlier releases read the head of a transformers or PEFT model. Release 0.7.0 appended EOS to all plain text."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from rlhf_cli.compat.release import started_before
from rlhf_cli.data.render.score_token import OWN_TOKEN, ScoreToken
from rlhf_cli.data.render.templates import TemplateChoice
from rlhf_cli.distributed.ranks import broadcast_object, from_main
from rlhf_cli.models.heads import reward_head
from rlhf_cli.models.heads.score_token import starting_score_token
from rlhf_cli.options.schema import ReadModelConfig


def token_as_started(
    model: ReadModelConfig, tokenizer: Any, template: TemplateChoice, run_dir: Path | None
) -> ScoreToken:
    """Return where a run trains its head. All ranks call it. run_dir: None in a dry run."""
    if run_dir is not None and broadcast_object(started_before(run_dir, "0.7.0")):
        return OWN_TOKEN  # those releases trained every head at EOS
    token = starting_score_token(model, tokenizer, template if isinstance(template, str) else template.template)
    if run_dir is not None and broadcast_object(started_before(run_dir, "0.8.0")):
        return earlier_token(token, tokenizer)
    return token


def earlier_token(token: ScoreToken, tokenizer: Any) -> ScoreToken:
    """Return the rule of release 0.7.0 for a model whose rule is `token` today."""
    if token.rule == "chat_or_text":
        return ScoreToken("transformers", token.pad_id)
    if token.rule != "text":
        return token
    pads_with_eos = token.pad_id is not None and token.pad_id == tokenizer.eos_token_id
    return ScoreToken("before_pad", token.pad_id) if pads_with_eos and not tokenizer.chat_template else OWN_TOKEN


def continues_scale(model: ReadModelConfig, run_dir: Path) -> bool:
    """Whether a run trains with the factor and the bias of the head in `model.path`. All ranks call it."""
    if from_main(lambda: started_before(run_dir, "0.7.0")):
        return False  # those releases trained without them
    return reward_head.continues_head(str(model.path), model.revision, model.trust_remote_code)
