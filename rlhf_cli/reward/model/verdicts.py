"""Repeat the verdicts of `rlhf rm` on the reward models that a run uses."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from rlhf_cli.common.notices import notify
from rlhf_cli.models.load import read_config
from rlhf_cli.options.schema import RewardConfig
from rlhf_cli.options.schema.reward import source_names
from rlhf_cli.reward.model.info import source_errors
from rlhf_cli.store.artifacts import locate


def stored_verdicts(config: RewardConfig) -> Iterator[tuple[str, str]]:
    """Yield the name and the verdict of each reward model that has one, and warn of a weak one that has a weight."""
    for number, (name, source) in enumerate(zip(source_names(config.sources), config.sources, strict=True)):
        if not source.is_model:
            continue
        key = f"reward.sources[{number}]"
        found = locate(str(source.path), f"{key}.path")
        info: Any = found.info
        if not found.is_local:
            with source_errors(key):
                info = getattr(read_config(*found.weights(source.revision), source.trust_remote_code), "reward", None)
        verdict = info.get("verdict") if isinstance(info, Mapping) else None
        if not isinstance(verdict, dict) or not isinstance(verdict.get("text"), str):
            continue
        yield name, verdict["text"]
        if source.weight and verdict.get("warning"):
            notify("weak_reward_model", f"the reward model {source.path} {verdict['warning']}")
