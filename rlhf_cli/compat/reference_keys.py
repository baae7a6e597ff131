"""Keep the cached reference log-probabilities of a DPO run that a release before 0.5.0 started."""

from __future__ import annotations

from pathlib import Path

import transformers
from transformers import PretrainedConfig

from rlhf_cli.compat.release import started_before
from rlhf_cli.distributed.ranks import broadcast_object
from rlhf_cli.models.architecture import caps_attention


def kernel_key(run_dir: Path, architecture: PretrainedConfig, attention: str, is_main: bool) -> list[str]:
    """The part of the cache key that names the reference's kernels. All ranks call it.

    Older runs resume with the entry that they began with, whose key names none.
    """
    if not broadcast_object(started_before(run_dir, "0.5.0") if is_main else None):
        return [attention, transformers.__version__]
    return ["soft cap"] if caps_attention(architecture) else []  # with transformers 5.20, that entry lacks the cap
