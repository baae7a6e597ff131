"""A small config of RAFT."""

from __future__ import annotations

from typing import Any

from rlhf_cli.options.schema import RaftConfig, build


def config(*rules: dict[str, Any], **raft: Any) -> RaftConfig:
    """Two prompts with three responses each, if nothing else is said."""
    values = {
        "stage": "raft", "model": {"path": "m"}, "data": {"path": "p"}, "reward": {"rules": list(rules)},
        "raft": {"batch_size": 2, "top_fraction": 1 / 3, "kl_coef": 0.0} | raft,
    }  # fmt: skip
    return build(RaftConfig, values)
