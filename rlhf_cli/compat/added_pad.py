"""Keep the pad token that a run with the first version of the manifest added to its model's vocabulary."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from rlhf_cli.distributed.ranks import broadcast_object
from rlhf_cli.models.tokenizer import add_pad, ensure_pad
from rlhf_cli.store.manifest import read_manifest

ADDED_PAD = 1  # runs of this version, and only they, pad with a token that they added to the model's vocabulary


def pad_as_started(tokenizer: Any, run_dir: Path | None, apart: bool) -> bool:
    """Give the tokenizer the run's pad token. Returns whether today's rule added one. All ranks call it.

    Args:
        run_dir: None in a dry run.
        apart: As for `ensure_pad`.
    """
    if run_dir is not None and broadcast_object(read_manifest(run_dir).get("schema_version")) == ADDED_PAD:
        add_pad(tokenizer)
        return False
    return ensure_pad(tokenizer, apart=apart)
