"""Metrics of episodes."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from statistics import fmean

from rlhf_cli.data.sample import AgentRecord, Episode, Sample, ToolUse


def episode_metrics(samples: Sequence[Sample]) -> dict[str, float]:
    """Compute the `tools/...` and `agent/...` metrics, if any sample is an episode. Counts are means per episode."""
    episodes = [sample.episode for sample in samples if sample.episode is not None]
    if not episodes:
        return {}
    uses = [use for episode in episodes for use in episode.tool_uses]
    metrics = {
        "tools/turns": fmean(map(_num_turns, episodes)),
        "tools/calls": len(uses) / len(episodes),
        "tools/failure_rate": fmean(use.failed for use in uses) if uses else 0.0,
        "tools/timeouts": sum(use.timed_out for use in uses) / len(episodes),
        "tools/result_tokens": fmean(map(_num_result_tokens, samples)),
        "tools/max_turns_rate": fmean(map(_has_reached_max_turns, samples)),
        "tools/crash_rate": fmean(sample.ending == "crash" for sample in samples),
    }
    metrics |= _per_tool_metrics(uses, len(episodes))
    if records := [episode.agent for episode in episodes if episode.agent is not None]:
        metrics |= _agent_metrics(records, samples)
    return metrics


def _per_tool_metrics(uses: Sequence[ToolUse], num_episodes: int) -> dict[str, float]:
    failures = defaultdict(list)
    for use in uses:
        failures[use.name].append(use.failed)
    metrics = {}
    for name, failed in sorted(failures.items()):
        metrics[f"tools/{name}/calls"] = len(failed) / num_episodes
        metrics[f"tools/{name}/failure_rate"] = fmean(failed)
    return metrics


def _agent_metrics(records: Sequence[AgentRecord], samples: Sequence[Sample]) -> dict[str, float]:
    num_turns = max(1, sum(record.num_turns for record in records))
    return {
        "agent/sequences": fmean(1 + len(sample.restarts) for sample in samples),
        "agent/context_mismatch_rate": sum(record.num_mismatches for record in records) / num_turns,
        "agent/rejected_requests": fmean(record.num_rejected for record in records),
        "agent/failed_starts": fmean(record.num_failed_starts for record in records),
    }


def _num_result_tokens(sample: Sample) -> int:
    return sum(int((~sequence.loss_mask).sum()) for sequence in sample.sequences)


def _num_turns(episode: Episode) -> int:
    if episode.agent is not None:
        return episode.agent.num_turns
    return sum(message.role == "assistant" for message in episode.messages)


def _has_reached_max_turns(sample: Sample) -> bool:
    record = sample.episode and sample.episode.agent
    return (record.limit if record else sample.ending) == "turns"
