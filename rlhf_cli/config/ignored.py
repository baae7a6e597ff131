"""Warn about the options and files of a valid request that its run will not use."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from rlhf_cli import artifacts, schema
from rlhf_cli.config.checks import Problems, evaluated_checkpoints, section_of
from rlhf_cli.errors import Problem
from rlhf_cli.schema.source_options import ignored_options


def request_warnings(config: schema.StageConfig, given: dict[str, Any] | None = None) -> Iterator[Problem]:
    """What a valid request sets or names, but the run will not use. `given` has the values that the user wrote."""
    if isinstance(config, schema.ExportConfig):
        found = Problems().ask("", artifacts.find, config.model.path)
        if found and found.head:
            yield Problem("model.path", f"{found.named} is exported as a policy, without its head {found.head.name}")
    for policy, paths in evaluated_checkpoints(config).items():
        if not paths:
            advice = "name the directory of a run with e.g. train.save_every=10 train.keep_checkpoints=8"
            yield Problem("evaluate.checkpoints", f"{policy} has no checkpoint besides its model's step; {advice}")
    reward = section_of(config, schema.RewardConfig)
    if reward is None:
        return
    written = (given or {}).get("reward")
    sources = written.get("sources") if isinstance(written, dict) else None
    for key, message in (*reward.ignored(), *ignored_options(reward.sources, sources)):
        if not (key == "batch_size" and config.BATCHES_ALL_REWARDS):
            yield Problem(f"reward.{key}", message)
    is_rl = isinstance(config, schema.RlConfig)
    shares_base = isinstance(config, schema.RlConfig) and config.models.shares_base
    for number, source in enumerate(reward.sources):
        key = f"reward.sources[{number}]"
        if source.tokenizer and is_rl:
            yield Problem(f"{key}.tokenizer", "has no effect in training, which passes the policy's tokens")
        found = Problems().ask(key, artifacts.find, source.path) if source.is_model else None
        if found and found.is_local and source.revision:
            yield Problem(f"{key}.revision", f"has no effect, since {source.path} is a directory and not a Hub id")
        if found and found.is_adapter and shares_base and source.dtype != "auto":
            yield Problem(f"{key}.dtype", "has no effect on an adapter on the shared base, which has model.dtype")
