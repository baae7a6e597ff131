"""Metrics of episodes."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from statistics import fmean
from typing import NamedTuple

from rlhf_cli.data.sample import AgentRecord, Episode, Sample, ToolUse


class _Facts(NamedTuple):
    """An episode without its tokens and messages."""

    uses: Sequence[ToolUse]
    num_turns: int
    num_result_tokens: int
    num_sequences: int
    has_reached_max_turns: bool
    has_crashed: bool
    agent: AgentRecord | None


def episode_metrics(samples: Iterable[Sample]) -> dict[str, float]:
    """Compute the `tools/...` and `agent/...` metrics, if any sample is an episode. Counts are means per episode."""
    episodes = [_facts(sample, sample.episode) for sample in samples if sample.episode is not None]
    if not episodes:
        return {}
    uses = [use for episode in episodes for use in episode.uses]
    metrics = {
        "tools/turns": fmean(episode.num_turns for episode in episodes),
        "tools/calls": len(uses) / len(episodes),
        "tools/failure_rate": fmean(use.failed for use in uses) if uses else 0.0,
        "tools/timeouts": sum(use.timed_out for use in uses) / len(episodes),
        "tools/result_tokens": fmean(episode.num_result_tokens for episode in episodes),
        "tools/max_turns_rate": fmean(episode.has_reached_max_turns for episode in episodes),
        "tools/crash_rate": fmean(episode.has_crashed for episode in episodes),
    }
    metrics |= _per_tool_metrics(uses, len(episodes))
    if records := [episode.agent for episode in episodes if episode.agent is not None]:
        metrics["agent/sequences"] = fmean(episode.num_sequences for episode in episodes)
        metrics |= _agent_metrics(records)
    return metrics


def _facts(sample: Sample, episode: Episode) -> _Facts:
    agent = episode.agent
    return _Facts(
        uses=episode.tool_uses,
        num_turns=agent.num_turns if agent else sum(message.role == "assistant" for message in episode.messages),
        num_result_tokens=sum(int((~sequence.loss_mask).sum()) for sequence in sample.sequences),
        num_sequences=1 + len(sample.restarts),
        has_reached_max_turns=(agent.limit if agent else sample.ending) == "turns",
        has_crashed=sample.ending == "crash",
        agent=agent._replace(tools=[]) if agent else None,
    )


def _per_tool_metrics(uses: Sequence[ToolUse], num_episodes: int) -> dict[str, float]:
    failures = defaultdict(list)
    for use in uses:
        failures[use.name].append(use.failed)
    metrics = {}
    for name, failed in sorted(failures.items()):
        metrics[f"tools/{name}/calls"] = len(failed) / num_episodes
        metrics[f"tools/{name}/failure_rate"] = fmean(failed)
    return metrics


def _agent_metrics(records: Sequence[AgentRecord]) -> dict[str, float]:
    num_turns = max(1, sum(record.num_turns for record in records))
    return {
        "agent/context_mismatch_rate": sum(record.num_mismatches for record in records) / num_turns,
        "agent/rejected_requests": fmean(record.num_rejected for record in records),
        "agent/failed_starts": fmean(record.num_failed_starts for record in records),
    }
