"""Releases up to 0.8.0 stored the default of train.keep_checkpoints as 2, which meant what `auto` means now."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Any

from rlhf_cli.compat.release import last_started_before
from rlhf_cli.errors import ModelError
from rlhf_cli.options.schema.options import AUTO


def with_default_checkpoints(run_dir: Path, values: dict[str, Any]) -> dict[str, Any]:
    """Return a run's config with `auto` for that default, so that it needs no more disk space after an upgrade."""
    train = values.get("train")
    with suppress(ModelError):  # a corrupt manifest does not keep a run from resuming
        if isinstance(train, dict) and train.get("keep_checkpoints") == 2 and last_started_before(run_dir, "0.9.0"):
            return values | {"train": train | {"keep_checkpoints": AUTO}}
    return values
