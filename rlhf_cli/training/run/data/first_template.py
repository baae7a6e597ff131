"""Give a model without a chat template the one that marks the turns on which it is trained."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

from rlhf_cli.data.prepare.roles import spellings
from rlhf_cli.data.render.builtin_templates import TRANSCRIPTS, TURNS, Template
from rlhf_cli.data.render.templates import UNUSED
from rlhf_cli.distributed.ranks import from_main
from rlhf_cli.models.heads.reward_head import continues_head
from rlhf_cli.models.heads.score_token import trained_on
from rlhf_cli.options.automatic.composed import PlannedCommand, planned_command
from rlhf_cli.options.schema import RlConfig, SupervisedConfig
from rlhf_cli.options.schema.data import TemplatedSourceConfig
from rlhf_cli.store.artifacts import Artifact, find
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.run.session import Run

FIRST_TEMPLATES = ("chatml", "transcript", "hh")


def with_first_template(
    config: SupervisedConfig | RlConfig, current: Template, run: Run | None
) -> TemplatedSourceConfig:
    """Return `config.data` for a model without a template. All ranks call it.

    Args:
        current: `none`, with what the model has read so far.
        run: None in a dry run.
    """
    if config.data.template != "auto":
        return config.data
    if run is None:
        name = _first_template(config, current, planned_command.get(PlannedCommand()).resumed)
    else:
        name = from_main(lambda: _first_template(config, current, run.run_dir))
    options: Any = config.data
    return replace(options, template=name) if name in FIRST_TEMPLATES else config.data


def has_unused_template(config: SupervisedConfig, tokenizer: Any) -> bool:
    """Whether a head that has read only plain text is trained further, and still has its base's template."""
    is_kept = isinstance(tokenizer.chat_template, dict) and UNUSED in tokenizer.chat_template
    return is_kept and config.data.template == "auto" and trained_on(find(str(config.model.path))) == "text"


def _first_template(config: SupervisedConfig | RlConfig, current: Template, run_dir: Path | None) -> str:
    """A resumed run and a branch keep their template. A checkpoint is thus readable without its data."""
    parent = config.models.continued_run if isinstance(config, RlConfig) else None
    for started in filter(None, (run_dir, Path(parent).expanduser() if parent else None)):
        manifest = read_manifest(started)
        if manifest.get("conventions", {}).get("joins_messages"):
            return "none"
        if chosen := manifest.get("template"):
            return chosen
    model = config.model
    found = find(model.path, "policy", "reward") if model.path and _is_pretrained(config) else Artifact("", "")
    has_head = bool(found.path) and _continues_head(config)
    can_teach = isinstance(config, SupervisedConfig) and config.TEACHES_TEMPLATE and not has_head
    if TURNS in current.has_read:
        return "none"
    name = _marking_template(config, current)
    has_format = current.has_read or (has_head and not found.template)  # a published head has one, too
    keeps_tokens = name != "chatml" and current.keeps_transcripts
    return name if can_teach or keeps_tokens or not has_format else "none"


def _marking_template(config: SupervisedConfig | RlConfig, current: Template) -> str:
    data = config.data
    found = spellings(data)
    if found and current.has_read == (TRANSCRIPTS,):
        return "transcript"
    if "messages" in found:
        return "chatml"
    for own_marks in ("transcript", "hh"):
        if own_marks in found:
            return own_marks
    system_prompt = current.system_prompt if data.system_prompt is None else data.system_prompt
    gets_turns = system_prompt or (isinstance(config, RlConfig) and config.environment.is_enabled)
    return "chatml" if "columns" in found or (found and gets_turns) else "none"


def _is_pretrained(config: SupervisedConfig | RlConfig) -> bool:
    return isinstance(config, RlConfig) or config.model.init != "scratch"


def _continues_head(config: SupervisedConfig | RlConfig) -> bool:
    model = config.model
    scores = isinstance(config, SupervisedConfig) and config.HAS_SCORE_HEAD
    return scores and continues_head(str(model.path), model.revision, model.trust_remote_code)
