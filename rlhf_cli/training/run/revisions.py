"""Pin the Hub models of a run to the commits that it started with."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any, cast

from rlhf_cli.common.presence import exists
from rlhf_cli.data.read.sources import with_recorded_commits
from rlhf_cli.distributed.ranks import Ranks, broadcast_object
from rlhf_cli.models.internals.of_transformers import commit_hash
from rlhf_cli.models.load import read_config
from rlhf_cli.store.artifacts import is_hub_id
from rlhf_cli.store.manifest import read_manifest, update_manifest


def with_commits(config: Any, run_dir: Path, ranks: Ranks) -> Any:
    """The config with its models on the hub `pinned`."""
    if hasattr(config, "model") and hasattr(config.model, "path"):  # `rlhf evaluate` names several elsewhere
        config = replace(config, model=pinned(config.model, run_dir, ranks))
    if hasattr(config, "reward"):
        sources = [pinned(s, run_dir, ranks) if s.is_model else s for s in config.reward.sources]
        config = replace(config, reward=replace(config.reward, sources=sources))
    if hasattr(config, "data"):
        recorded = broadcast_object(read_manifest(run_dir).get("data") or [] if ranks.is_main else [])
        config = replace(config, data=with_recorded_commits(config.data, recorded))
    return config


def inherit_commits(run_dir: Path, parent: Path) -> None:
    """Give a branch the Hub commits of its parent."""
    update_manifest(run_dir, commits=(read_manifest(parent).get("commits") or {}) | read_manifest(run_dir)["commits"])


def pinned[T](model: T, run_dir: Path, ranks: Ranks) -> T:
    """The settings of a model with the revision of commit_of. All ranks call it."""
    revision = broadcast_object(commit_of(model, run_dir) if ranks.is_main else None)
    return cast(T, replace(cast(Any, model), revision=revision))


def commit_of(model: Any, run_dir: Path) -> str | None:
    """The revision at which a run reads a model. model: settings with path and revision.

    Branches of the hub move; a run stays with the commits that it began with, which are in its manifest. Rank 0 only.
    """
    if model.path is None or not is_hub_id(model.path) or exists(Path(model.path)):
        return model.revision
    commits, name = read_manifest(run_dir)["commits"], f"{model.path}@{model.revision or 'main'}"
    if name not in commits:
        found = read_config(model.path, model.revision, model.trust_remote_code)
        commits[name] = commit_hash(found)
        update_manifest(run_dir, commits=commits)
    return commits[name] or model.revision
