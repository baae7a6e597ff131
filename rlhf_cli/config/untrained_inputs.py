"""Warn when a stage reads a policy that an RL run has saved without any of its training."""

from __future__ import annotations

from pathlib import Path

from rlhf_cli.common.notices import notify, stored_notices
from rlhf_cli.options.schema import STAGES
from rlhf_cli.store.artifacts import Artifact
from rlhf_cli.store.policies import kept_iteration

CODE = "untrained_input"


def warn_if_untrained(model: Artifact) -> None:
    """Check a model that a run has made. A merged or exported model passes the warning on."""
    manifest = model.manifest
    problem = f"{model.named} holds the initial policy of its run, without any of that run's training"
    if model.is_local and kept_iteration(Path(model.path)) == 0:
        notify(CODE, f"{problem}. For the run's result, use {Path(model.path).resolve().parent}")
        return
    stage = STAGES.get(str(manifest.get("stage")))
    if stage is None:
        return
    inherits = not stage.trains and any(notice.name == CODE for notice in stored_notices(manifest))
    if (manifest.get("metrics") or {}).get("best_iteration") == 0:
        notify(CODE, f"{problem}. `rlhf status` says why, and the run's last_policy/ is the trained one")
    elif inherits:
        notify(CODE, f"{model.named} was made from the initial policy of an RL run, without any of that run's training")
