"""Keep the form of input that a run's weights were trained on so far; see `Conventions`. All ranks call these.

`run` is None in a dry run.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from rlhf_cli.data.render.score_token import OWN_TOKEN, ScoreToken
from rlhf_cli.data.render.templates import Template, TemplateChoice, as_trained
from rlhf_cli.distributed.ranks import from_main
from rlhf_cli.models.heads.score_token import starting_score_token
from rlhf_cli.models.tokenizer import add_pad, ensure_pad
from rlhf_cli.options.automatic.composed import PlannedCommand, planned_command
from rlhf_cli.options.schema import ReadModelConfig, RlConfig
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.store.record import Conventions
from rlhf_cli.training.run.session import Run


def conventions_of(run: Run[Any] | None) -> Conventions:
    if run is not None:
        return from_main(lambda: read_manifest(run.run_dir).get("conventions") or {})
    resumed = planned_command.get(PlannedCommand()).resumed
    return {} if resumed is None else read_manifest(resumed).get("conventions") or {}


def pad_as_started(tokenizer: Any, run: Run[Any] | None, apart: bool) -> bool:
    """Give the tokenizer the run's pad token. Returns whether `ensure_pad` added one."""
    if conventions_of(run).get("adds_pad_token"):
        add_pad(tokenizer)
        return False
    return ensure_pad(tokenizer, apart=apart)


def token_as_started(
    model: ReadModelConfig, tokenizer: Any, template: TemplateChoice, run: Run[Any] | None
) -> ScoreToken:
    """Return the token at which the run trains its head."""
    scores_at_eos = conventions_of(run).get("scores_at_eos")
    if scores_at_eos == "always":
        return OWN_TOKEN
    token = starting_score_token(model, tokenizer, template if isinstance(template, str) else template.template)
    return _with_eos_after_text(token, tokenizer) if scores_at_eos == "plain_text" else token


def _with_eos_after_text(token: ScoreToken, tokenizer: Any) -> ScoreToken:
    if token.rule == "chat_or_text":
        return ScoreToken("transformers", token.pad_id)
    if token.rule != "text":
        return token
    pads_with_eos = token.pad_id is not None and token.pad_id == tokenizer.eos_token_id
    return ScoreToken("before_pad", token.pad_id) if pads_with_eos and not tokenizer.chat_template else OWN_TOKEN


def template_as_started(template: Template, run: Run[Any] | None) -> Template:
    """A resumed run and a branch keep the form of their transcripts."""
    if run is None or not template.keeps_transcripts:
        return template
    if as_trained(template, from_main(lambda: read_manifest(run.run_dir))).drops_marks:
        return template.without_marks()
    parent = run.config.models.continued_run if isinstance(run.config, RlConfig) else None
    return template if parent is None else as_trained(template, read_manifest(Path(parent).expanduser()))
