"""Choose the statistics for `reward.moments=auto` where that depends on the reward model's files."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import TypeVar

from rlhf_cli.reward.model.source import inspect_model
from rlhf_cli.schema import RlConfig
from rlhf_cli.store.manifest import read_manifest, update_manifest
from rlhf_cli.stored_heads import stored_moments

ConfigT = TypeVar("ConfigT", bound=RlConfig)


def resolve_moments(config: ConfigT, report: Callable[[str], None] = print, run_dir: Path | None = None) -> ConfigT:
    """Normalize by the initial policy's scores if the only trained source is a model without stored statistics.

    Args:
        run_dir: Its manifest records that choice, for `reward.run` and the report. Only one rank may pass it.
    """
    source = config.reward.lone_model
    if source is None:
        return config
    info = inspect_model(source, f"reward.sources[{config.reward.sources.index(source)}]", normalize=False)
    stored = info.found.info or stored_moments(vars(info.architecture))
    if stored.get("mean") is not None or stored.get("by_label"):
        return config
    report(f"reward.moments: initial, since {source.path} has no stored score mean and std")
    if run_dir is not None:
        update_manifest(run_dir, derived=read_manifest(run_dir).get("derived", {}) | {"reward.moments": "initial"})
    return replace(config, reward=replace(config.reward, moments="initial"))
