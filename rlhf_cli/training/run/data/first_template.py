"""Give a model without a chat template its first one, if SFT or a new reward model trains it on messages."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

from rlhf_cli.compat.transcripts import joins_messages
from rlhf_cli.data.prepare.roles import has_roles
from rlhf_cli.data.render.templates import UNUSED, TemplateOptions
from rlhf_cli.distributed.ranks import from_main
from rlhf_cli.models.heads.reward_head import continues_head
from rlhf_cli.models.heads.score_token import trained_on
from rlhf_cli.options.automatic.composed import PlannedCommand, planned_command
from rlhf_cli.options.schema import SupervisedConfig
from rlhf_cli.store.artifacts import find
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.run.session import Run

FIRST_TEMPLATE = "chatml"


def with_first_template(config: SupervisedConfig, run: Run | None) -> TemplateOptions:
    """Return `config.data` for a tokenizer without a template. All ranks call it. `run` is None in a dry run."""
    if config.data.template != "auto" or not (config.TEACHES_TEMPLATE and config.release_rules.marks_roles):
        return config.data
    if run is None:
        is_needed = _needs_template(config, planned_command.get(PlannedCommand()).resumed)
    else:
        is_needed = from_main(lambda: _needs_template(config, run.run_dir))
    return replace(config.data, template=FIRST_TEMPLATE) if is_needed else config.data


def has_unused_template(config: SupervisedConfig, tokenizer: Any) -> bool:
    """Whether a head that has read only plain text is trained further, and still has its base's template."""
    is_kept = isinstance(tokenizer.chat_template, dict) and UNUSED in tokenizer.chat_template
    return is_kept and config.data.template == "auto" and trained_on(find(str(config.model.path))) == "text"


def _needs_template(config: SupervisedConfig, run_dir: Path | None) -> bool:
    if run_dir is not None:
        if joins_messages(run_dir):
            return False
        if chosen := read_manifest(run_dir).get("template"):  # a checkpoint is readable without its data
            return chosen == FIRST_TEMPLATE
    return not _has_input_format(config) and has_roles(config.data)


def _has_input_format(config: SupervisedConfig) -> bool:
    """Whether an earlier run, or the training of a stored head, has decided what the model reads."""
    model = config.model
    if not model.path or model.init == "scratch":
        return False
    if find(model.path, "policy", "reward").template:
        return True
    return config.HAS_SCORE_HEAD and continues_head(model.path, model.revision, model.trust_remote_code)
