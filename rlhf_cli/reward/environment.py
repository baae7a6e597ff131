"""What reward sources get from an environment: its own reward, and its attributes at the end of an episode."""

from __future__ import annotations

import math
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

from rlhf_cli.options.schema import RewardSourceConfig
from rlhf_cli.reward.source import Progress, RunContext, ScoredText

EPISODE_ARGUMENTS = ("messages", "environments")


class EnvironmentSource:
    """The result of `get_reward`, which ran in the episode's process."""

    description = "the reward of the environment or the agent"

    def __init__(self, config: RewardSourceConfig, name: str, key: str, context: RunContext):
        self.name = name

    def score(self, texts: Sequence[ScoredText], progress: Progress) -> list[float]:
        progress(len(texts))
        rewards = [text.episode and text.episode.reward for text in texts]
        return [math.nan if reward is None else float(reward) for reward in rewards]


class EnvironmentState(SimpleNamespace):
    """Stands in for an environment instance, which lives in another process."""

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(
            f"the environment has no attribute {name!r} here: a reward function sees only attributes and properties"
            f" that JSON can hold ({', '.join(vars(self))}). Use get_reward() for anything else"
        )


def episode_arguments(texts: Sequence[ScoredText]) -> dict[str, list[Any]]:
    """The extra keyword arguments of a reward function for responses with tools."""
    arguments: dict[str, list[Any]] = {}
    if any(text.uses_tools for text in texts):
        arguments["messages"] = list(map(_all_messages, texts))
    states = [text.episode and text.episode.attributes for text in texts]
    if any(state is not None for state in states):
        arguments["environments"] = [EnvironmentState(**state or {}) for state in states]
    return arguments


def _all_messages(text: ScoredText) -> list[dict[str, Any]]:
    assert not isinstance(text.prompt, str), "raw text has no messages"
    return [message.as_dict() for message in (*text.prompt, *text.messages)]
