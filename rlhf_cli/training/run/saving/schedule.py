"""Decide when a checkpoint is due. Nothing here reads a clock or a file.

With `raft.optimizer=fresh`, checkpoints between iterations omit Adam's moments, so they can be more frequent. With
`continue`, a resumed run keeps only the responses of the iteration after its checkpoint, since the learning rate
schedule may have changed.
"""

from __future__ import annotations

from enum import Enum, auto

from rlhf_cli.options.schema.options import Unset

AUTOSAVE_SECONDS = 1800.0  # the minimum between the checkpoints of a run without an interval
MAX_TIME_FRACTION = 0.05  # of a run, for the checkpoints of train.save_every=auto
ASSUMED_RATE = 1e9  # bytes per second, until a checkpoint has been timed
NEGLIGIBLE_BYTES = 16 * 2**20  # so small a checkpoint is not spaced, which keeps the files of toy runs repeatable


class Reason(Enum):
    """Why a checkpoint is saved.

    Attributes:
        REQUESTED: The user has set an interval or stopped the run. If the checkpoint cannot be written, the run fails.
        OPTIONAL: It is automatic, or training is over. It must leave space for the results, and a failure only warns.
    """

    REQUESTED = auto()
    OPTIONAL = auto()


def has_fixed_interval(save_every: int) -> bool:
    """Return whether the user has asked for checkpoints at an interval."""
    return save_every > 0 and not isinstance(save_every, Unset)


def num_kept(save_every: int, keep_checkpoints: int) -> int:
    """Return how many scheduled checkpoints are kept during training. By default, only one half-hourly one is."""
    return 1 if isinstance(keep_checkpoints, Unset) and not save_every else int(keep_checkpoints)


def save_reason(
    save_every: int, step: int, *, is_last: bool = False, is_stopping: bool = False, has_waited: bool = False
) -> Reason | None:
    """Return why a checkpoint is due after a step, or None if it is not.

    Args:
        has_waited: At least `wait_seconds` have passed since the last attempt at a checkpoint.
    """
    if is_stopping:
        return Reason.REQUESTED
    if has_fixed_interval(save_every):
        if step % save_every:
            return None
        return Reason.OPTIONAL if is_last else Reason.REQUESTED
    if is_last and not save_every:
        return None  # it would be deleted as soon as the run is complete
    return Reason.OPTIONAL if has_waited else None


def wait_seconds(save_every: int, save_seconds: float | None, num_bytes: int) -> float:
    """Return how long to train before the next automatic checkpoint.

    Args:
        save_seconds: The duration of the last attempt; None before the first.
        num_bytes: The size of a checkpoint.
    """
    if not isinstance(save_every, Unset):
        return 0.0 if save_every else AUTOSAVE_SECONDS
    if not save_every:
        return max(AUTOSAVE_SECONDS, spacing_seconds(save_seconds or 0.0))
    if num_bytes < NEGLIGIBLE_BYTES:
        return 0.0
    return spacing_seconds(num_bytes / ASSUMED_RATE if save_seconds is None else save_seconds)


def spacing_seconds(save_seconds: float) -> float:
    """Return the least time to train between two checkpoints that take `save_seconds` each."""
    return save_seconds * (1 - MAX_TIME_FRACTION) / MAX_TIME_FRACTION
