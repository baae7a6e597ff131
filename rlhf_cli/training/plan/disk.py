"""Estimate the disk space of a training run, and compare it with the free space before the run starts.

The estimate follows the rules of run/saving/. It counts weights and optimizer state, but not logs, tokenizers, stored
responses or the caches, so it is a lower bound.
"""

from __future__ import annotations

import math
import os
import shutil
from contextlib import suppress
from contextvars import ContextVar
from pathlib import Path
from typing import NamedTuple

from rlhf_cli.common.notices import notify
from rlhf_cli.distributed.checkpoint import HEADROOM_BYTES
from rlhf_cli.errors import ConfigError, Problem
from rlhf_cli.options.automatic.composed import PlannedCommand, planned_command
from rlhf_cli.training.plan.fit import gib
from rlhf_cli.training.run.saving.schedule import has_fixed_interval, num_kept
from rlhf_cli.training.run.session import TrainingConfig

# The files of an earlier start, whose space a resumed run does not need again.
CHECKPOINTS = "checkpoints/step_*"
KEPT_WEIGHTS = "checkpoints/best_*"
ITERATION_MODELS = "models"
PARTLY_WRITTEN = ("checkpoints/.*", ".model.tmp")


class DiskNeeds(NamedTuple):
    """The bytes that a run writes.

    Attributes:
        model: model/.
        checkpoint: One checkpoint.
        num_steps: The length of the run, in the unit of train.save_every.
        other_models: Those that the run always writes, such as the critic.
        alternative_models: Those that it writes only if the last step is not the best one.
        kept_weights: The weights of the best step; 0 if they are not kept.
        num_kept: The most steps whose weights are kept at a time.
        requires_kept: The run fails if it cannot write them.
        keeps_final_state: A further checkpoint follows the results.
    """

    model: int
    checkpoint: int
    num_steps: int
    other_models: int = 0
    alternative_models: int = 0
    kept_weights: int = 0
    num_kept: int = 1
    requires_kept: bool = False
    keeps_final_state: bool = False

    @property
    def required(self) -> int:
        """The space without which the run may not be able to save its training."""
        return self.model + (self.kept_weights if self.requires_kept else 0)


class Peak(NamedTuple):
    """The most bytes in a run directory at a time, with the fewest and the most weights of earlier steps."""

    low: int
    high: int

    def __str__(self) -> str:
        return gib(self.low) if self.low == self.high else f"{gib(self.low)} to {gib(self.high)}"


class DiskUse(NamedTuple):
    """The bytes that one stage of a chain adds to its disk.

    Attributes:
        required: As in `DiskNeeds`.
        result: What it must leave there.
        left: What it leaves there if everything fits.
        is_here: The stage would run on this node, and so on this disk.
    """

    run_dir: Path
    required: int
    peak: Peak
    result: int
    left: int
    is_here: bool


chain_uses: ContextVar[list[DiskUse]] = ContextVar("chain_uses")  # set while a chain is planned


def _num_checkpoints(needs: DiskNeeds, config: TrainingConfig) -> tuple[int, int]:
    """Return how many are stored between saves and during one, since an old one goes when the new one is complete."""
    train = config.train
    most = num_kept(train.save_every, train.keep_checkpoints)
    if not train.save_every:
        num_stored = min(most, max(needs.num_steps - 1, 1))  # the last step gets none
        return num_stored, num_stored + 1
    num_written = math.ceil(needs.num_steps / train.save_every)
    num_stored = min(num_written, most)
    return num_stored, min(num_written, num_stored + 1)


def estimate_peak(needs: DiskNeeds, config: TrainingConfig) -> Peak:
    """Return the peak of a run that is long enough for its automatic checkpoints."""
    num_stored, num_while_saving = _num_checkpoints(needs, config)
    while_saving = num_while_saving * needs.checkpoint
    at_the_end = (num_stored + needs.keeps_final_state) * needs.checkpoint + needs.model
    most_kept = (num_stored + 1) * needs.num_kept * needs.kept_weights  # each checkpoint may refer to its own
    return Peak(
        low=max(while_saving, at_the_end) + needs.other_models + needs.kept_weights,
        high=max(while_saving, at_the_end + needs.alternative_models) + needs.other_models + most_kept,
    )


def describe_disk(needs: DiskNeeds, config: TrainingConfig) -> tuple[str, str]:
    """Return the dry run's line about disk space."""
    peak = estimate_peak(needs, config)
    free = free_bytes(planned_run_dir(config))
    return "disk space", f"{peak} at the peak, {gib(needs.required)} for the result; {gib(free)} free"


def check_dry_run(needs: DiskNeeds, config: TrainingConfig, is_here: bool) -> None:
    """Like `check_disk`, but only warn for a job that would run on another node. A chain also adds it to its sum."""
    run_dir = planned_run_dir(config)
    resumed = planned_command.get(PlannedCommand(resumed=run_dir)).resumed
    uses = chain_uses.get(None)
    if uses is not None:
        uses.append(_use_of(needs, config, resumed, is_here))
    if resumed and (resumed / "model").is_dir():  # a finished run may have nothing left to write
        return
    if is_here:
        check_disk(needs, config, run_dir)
    elif uses is None and (peak := _use_of(needs, config, resumed, is_here).peak.low) > free_bytes(run_dir):
        shortage = f"the run needs {gib(peak)} of disk space, but {run_dir} has {gib(free_bytes(run_dir))} free"
        notify("disk_space", f"{shortage} on this node; check the disk that the job will use", subject="run_dir")


def _use_of(needs: DiskNeeds, config: TrainingConfig, resumed: Path | None, is_here: bool) -> DiskUse:
    stored = _stored_bytes(resumed, CHECKPOINTS, KEPT_WEIGHTS, ITERATION_MODELS) if resumed else 0
    num_left = _num_checkpoints(needs, config)[0] if config.train.save_every else int(needs.keeps_final_state)
    left = needs.model + needs.other_models + num_left * needs.checkpoint + bool(num_left) * needs.kept_weights
    peak = Peak(*(size - stored for size in estimate_peak(needs, config)))
    return DiskUse(planned_run_dir(config), needs.required - stored, peak, needs.model - stored, left - stored, is_here)


def check_disk(needs: DiskNeeds, config: TrainingConfig, run_dir: Path) -> None:
    """Warn if the run's checkpoints may not fit on the disk.

    Raises:
        ConfigError: Its result, or a checkpoint that the user has requested, cannot fit.
    """
    free = free_bytes(run_dir)
    is_automatic = not has_fixed_interval(config.train.save_every)
    checkpoints = _stored_bytes(run_dir, CHECKPOINTS)
    available = free + _stored_bytes(run_dir, KEPT_WEIGHTS, *PARTLY_WRITTEN)
    deletable = checkpoints if is_automatic else 0  # they give way to the result
    if needs.required > available + deletable:
        problem = f"not enough disk space in {run_dir}: the result needs {gib(needs.required)}, {gib(free)} are free"
        raise ConfigError(Problem("run_dir", f"{problem}; free some (see `rlhf clean`), or use another disk"))
    must_save = not is_automatic and config.train.save_every < needs.num_steps
    if must_save and not checkpoints and needs.checkpoint > available:
        problem = f"a checkpoint needs {gib(needs.checkpoint)}, but {run_dir} has {gib(free)} of free disk space"
        raise ConfigError(Problem("train.save_every", f"{problem}; free some, or leave this option at auto"))
    available += checkpoints + _stored_bytes(run_dir, ITERATION_MODELS)
    missing = estimate_peak(needs, config).low + HEADROOM_BYTES - available
    if missing <= 0:
        return
    consequence = "Automatic checkpoints that do not fit are skipped, so a crash may lose all progress"
    if not is_automatic:
        consequence = "The run fails if the checkpoints of train.save_every fill the disk"
    notify(
        "disk_space",
        f"{run_dir} has {gib(free)} of free disk space, which is enough for the result but {gib(missing)} short of the"
        f" run's peak. {consequence}. You can free space while it trains (see `rlhf clean`)",
        subject="run_dir",
    )


def planned_run_dir(config: TrainingConfig) -> Path:
    """Return the directory that a dry run plans for, which may not exist yet."""
    return Path(config.run_dir or "runs").expanduser()


def free_bytes(run_dir: Path) -> int:
    """Return the free space of the file system on which a directory is or would be created."""
    return shutil.disk_usage(existing_part(run_dir)).free


def existing_part(run_dir: Path) -> Path:
    path = run_dir.resolve()
    return next(folder for folder in (path, *path.parents) if os.path.exists(folder))


def _stored_bytes(run_dir: Path, *patterns: str) -> int:
    total = 0
    for pattern in patterns:
        with suppress(OSError):  # a dry run may look at a run that is deleting a checkpoint
            total += sum(path.stat().st_size for path in run_dir.glob(f"{pattern}/**/*") if path.is_file())
    return total
