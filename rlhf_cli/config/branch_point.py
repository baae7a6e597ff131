"""The parent that `ppo.continue_from` names. An unfinished run stands for one checkpoint, which the branch stores."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from rlhf_cli.common.presence import entries
from rlhf_cli.config.request import Draft
from rlhf_cli.options.schema import RlConfig
from rlhf_cli.options.schema.edits import option_in
from rlhf_cli.runs.stored_run import StoredRun
from rlhf_cli.store.branch_point import is_branch_point
from rlhf_cli.store.layout import CHECKPOINTS, is_checkpoint

CONTINUE_FROM = "ppo.continue_from"


def continued_run(config: Any) -> Path | None:
    """The run that this config branches from, if it is there. Its settings stand in for those that are not set."""
    parent = _named_parent(config)
    if parent is None or is_branch_point(parent):
        return parent
    run_dir = parent.resolve().parent.parent if is_checkpoint(parent) else parent
    return run_dir if StoredRun.open(run_dir).has_progress else None


def with_branch_point(draft: Draft, resumed: Path | None) -> Draft:
    """Replace a stopped run by its newest checkpoint. A resumed branch keeps its own, whatever that run did since."""
    merged = draft.origin.merged
    config = merged.checked[0]
    parent = _named_parent(config)
    if parent is None or is_checkpoint(parent):
        return draft
    if resumed and config.resume != "redo":
        checkpoint = Path(StoredRun.open(resumed).config.get("ppo", {}).get("continue_from") or "")
        reason = f"from which {resumed} has branched"
    elif (status := StoredRun.open(parent).live.status) not in ("complete", "running"):
        checkpoint = max(filter(is_checkpoint, entries(parent, f"{CHECKPOINTS}/step_*")), default=Path())
        reason = f"its newest checkpoint (status: {status})"
    else:
        return draft
    if checkpoint.parent.name != CHECKPOINTS:
        return draft
    path = str(Path(option_in(merged.values, CONTINUE_FROM), CHECKPOINTS, checkpoint.name))
    origin = draft.origin._replace(merged=merged.with_options({CONTINUE_FROM: path}))
    return draft._replace(origin=origin, notes=[*draft.notes, f"{parent} stands for {path}, {reason}"])


def _named_parent(config: Any) -> Path | None:
    named = config.models.continued_run if isinstance(config, RlConfig) else None
    return Path(named).expanduser() if named else None
