"""What a stage expects of its agent."""

from __future__ import annotations

import sys
from typing import NamedTuple

from rlhf_cli.options.schema import EvaluateConfig, GenerateConfig, RlConfig


class Terms(NamedTuple):
    """The settings outside the section `environment` that an agent has to agree with.

    Attributes:
        sampling: The values that a request may give for temperature, top_p and top_k.
        needs_reward: Whether the agent's result is a reward source. None if nothing in the stage scores responses.
        context_length: The shortest of the models that read the policy's tokens.
    """

    sampling: dict[str, float]
    needs_reward: bool | None = None
    context_length: int = sys.maxsize

    @classmethod
    def of(cls, config: RlConfig | GenerateConfig | EvaluateConfig) -> Terms:
        """The terms of a config that has been through `with_environment_reward`."""
        sampling = {name: getattr(config.generation, name) for name in ("temperature", "top_p", "top_k")}
        sources = config.reward.sources if hasattr(config, "reward") else []
        if not sources and not getattr(config, "has_other_signal", False):
            return cls(sampling)
        return cls(sampling, any(source.type == "environment" for source in sources))
