"""Read a run's config.yaml and choices.json in today's form."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Any

from rlhf_cli.common.files import read_object, read_yaml
from rlhf_cli.errors import DataError, ModelError
from rlhf_cli.options.automatic.composed import CHOICES
from rlhf_cli.options.schema import STAGES
from rlhf_cli.store.layout import RUN_CONFIG
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.store.record import Manifest
from rlhf_cli.store.upgrade import upgrade_choices, upgrade_config


def read_run_config(run_dir: Path) -> dict[str, Any]:
    """Return a run's config, with references for what came from the environment. Raises DataError."""
    path = run_dir / RUN_CONFIG
    values = read_yaml(path)
    if not isinstance(values, dict) or str(values.get("stage")) not in STAGES:
        raise DataError(f"{path} is not the config of a run")
    manifest: Manifest = {}
    with suppress(ModelError):  # a corrupt manifest does not keep a run from resuming
        manifest = read_manifest(run_dir)
    return upgrade_config(values, manifest, run_dir)


def read_choices(run_dir: Path) -> dict[str, Any] | None:
    """Return a run's choices; None if the file is missing or corrupt."""
    stored = read_object(run_dir / CHOICES)
    is_valid = {"command", "recipe"} <= stored.keys() and isinstance(stored.get("groups"), dict)
    return upgrade_choices(stored, run_dir) if is_valid else None
