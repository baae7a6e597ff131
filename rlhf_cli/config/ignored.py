"""The options and files of a valid request that its run will not use."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from rlhf_cli.config.checks import Problems, evaluated_checkpoints, section_of
from rlhf_cli.errors import Problem
from rlhf_cli.options import schema
from rlhf_cli.options.schema.source_options import ignored_options
from rlhf_cli.store import artifacts


def request_warnings(config: schema.StageConfig) -> Iterator[Problem]:
    """Yield a warning for each setting that applies only in part."""
    if isinstance(config, schema.ExportConfig):
        model = _readable_model(config.model.path)
        if model and model.head:
            yield Problem("model.path", f"{model.named} is exported as a policy, without its head {model.head.name}")
    for policy, paths in evaluated_checkpoints(config).items():
        if not paths:
            advice = "name the directory of a run with e.g. train.save_every=10 train.keep_checkpoints=8"
            yield Problem("evaluate.checkpoints", f"{policy} has no checkpoint besides its model's step; {advice}")
    reward = section_of(config, schema.RewardConfig)
    if reward is not None:
        yield from reward.not_normalized()


def unused_options(config: schema.StageConfig, given: dict[str, Any]) -> Iterator[Problem]:
    """Yield a line for the log about each needless option. `given` has the values that the user wrote."""
    reward = section_of(config, schema.RewardConfig)
    if reward is None:
        return
    given_reward = given.get("reward")
    given_sources = given_reward.get("sources") if isinstance(given_reward, dict) else None
    for key, message in (*reward.ignored(), *ignored_options(reward.sources, given_sources)):
        is_used_by_stage = key == "batch_size" and config.BATCHES_ALL_REWARDS
        if not is_used_by_stage:
            yield Problem(f"reward.{key}", message)
    for number, source in enumerate(reward.sources):
        yield from _unused_by_source(config, f"reward.sources[{number}]", source)


def _unused_by_source(config: schema.StageConfig, key: str, source: schema.RewardSourceConfig) -> Iterator[Problem]:
    """Yield the needless options of a reward source that depend on the stage or on the model's files."""
    if source.tokenizer and isinstance(config, schema.RlConfig):
        yield Problem(f"{key}.tokenizer", "has no effect in training, which passes the policy's tokens")
    model = _readable_model(source.path) if source.is_model else None
    if model is None:
        return
    if model.is_local and source.revision:
        yield Problem(f"{key}.revision", f"has no effect, since {source.path} is a directory and not a Hub id")
    shares_base = isinstance(config, schema.RlConfig) and config.models.shares_base
    if model.is_adapter and shares_base and source.dtype != "auto":
        yield Problem(f"{key}.dtype", "has no effect on an adapter on the shared base, which has model.dtype")


def _readable_model(path: str | None) -> artifacts.Artifact | None:
    """Return the model at a path, or None if it cannot be read, which `check_request` reports."""
    return Problems().ask("", artifacts.find, path)
