"""Check that the episodes which are compared with each other were given the same task."""

from __future__ import annotations

from collections.abc import Iterable

from rlhf_cli.common.notices import notify
from rlhf_cli.data.sample import Sample

RESET_DIFFERS = (
    "environment: reset returned different observations for the responses to %s, so their rewards may not"
    " be comparable. Give reset a parameter `seed`, and derive everything random from it"
)
AGENT_DIFFERS = (
    "environment.agent: the episodes of %s began with different prompts, so their rewards may not be comparable."
    " Derive the task from the row, or from the module `random`"
)


def warn_of_unshared_tasks(samples: Iterable[Sample]) -> None:
    """Warn if `reset` returned different observations, or an agent different prompts, with the same seed."""
    seen: dict[tuple[int, int], object] = {}
    for sample in samples:
        prompt = sample.prompt
        episode = sample.episode
        task: object = hash(sample.prompt_key)
        problem = RESET_DIFFERS
        if episode is not None and episode.agent is not None:
            if not episode.agent.num_turns:  # it has the row's prompt
                continue
            task = episode.prompt
            problem = AGENT_DIFFERS
        if seen.setdefault((prompt.row_number, prompt.draw), task) != task:
            notify("environment", problem % prompt.source, subject="task")
            return
