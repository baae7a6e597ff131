"""Where `ppo.continue_from` finds its parent's critic: in a finished run, or in the folder branch/ of a checkpoint."""

from __future__ import annotations

from pathlib import Path

from rlhf_cli.common.presence import is_dir
from rlhf_cli.store.layout import has_model, is_checkpoint

BRANCH = "branch"  # in a checkpoint; see training/checkpoint_branch.py
BRANCH_STATE = "state.json"  # in BRANCH


def critic_of(parent: Path) -> Path:
    """Return the folder of a parent's critic. A checkpoint's own critic/ holds the optimizer's state instead."""
    return (parent / BRANCH if is_checkpoint(parent) else parent) / "critic"


def is_branch_point(checkpoint: Path) -> bool:
    """Return whether a checkpoint has all that a branch reads, so that its run no longer matters."""
    return has_model(checkpoint) and is_dir(checkpoint / BRANCH)
