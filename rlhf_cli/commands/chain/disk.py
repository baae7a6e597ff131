"""Add up the disk space of a chain's stages, each of which needs its peak beside what the earlier ones have left."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import torch

from rlhf_cli.errors import ConfigError, Problem
from rlhf_cli.models.load import DTYPES, meta_model, read_config
from rlhf_cli.options.schema import MergeConfig
from rlhf_cli.training.plan.disk import DiskUse, Peak, existing_part, free_bytes
from rlhf_cli.training.plan.fit import gib


def use_of_merge(settings: MergeConfig, run_dir: Path, stand_in: Path) -> DiskUse:
    """Estimate a merge from its result's stand-in. It also writes a temporary copy."""
    architecture = read_config(str(stand_in), None, settings.trust_remote_code)
    dtype = DTYPES.get(settings.output_dtype, torch.bfloat16)  # a lower bound, as the base may be yet to be trained
    size = dtype.itemsize * sum(weight.numel() for weight in meta_model(architecture).parameters())
    return DiskUse(run_dir, 2 * size, Peak(2 * size, 2 * size), size, size, is_here=True)


class Total(NamedTuple):
    """The chain's needs on one disk. `text` states them, with advice if its peak does not fit."""

    text: str
    fits: bool


def check_total(uses: Sequence[DiskUse]) -> list[Total]:
    """Return the chain's needs on each disk.

    Raises:
        ConfigError: The chain would run on this node, and its results cannot fit.
    """
    by_disk = defaultdict(list)
    for use in uses:
        by_disk[existing_part(use.run_dir).stat().st_dev].append(use)
    is_here = all(use.is_here for use in uses)
    return [_check_disk(on_disk, is_here) for on_disk in by_disk.values()]


def _check_disk(uses: Sequence[DiskUse], is_here: bool) -> Total:
    required = 0
    peak = Peak(0, 0)
    for number, use in enumerate(uses):
        left = sum(earlier.left for earlier in uses[:number])
        required = max(required, sum(earlier.result for earlier in uses[:number]) + use.required)
        peak = Peak(max(peak.low, left + use.peak.low), max(peak.high, left + use.peak.high))
    free = free_bytes(uses[0].run_dir)
    text = f"the chain needs {peak} of disk space at its peak, and {gib(required)} for its results"
    text += f"; the disk of {uses[0].run_dir} has {gib(free)} free"
    if peak.low <= free:
        return Total(text, True)
    if is_here and required > free:
        raise ConfigError(Problem("run_dir", f"{text}. Free some (see `rlhf clean`), or use another disk"))
    advice = (
        "Checkpoints may be skipped, or a later stage rejected" if is_here else "Check the disk that the job will use"
    )
    return Total(f"{text}. {advice}", False)
