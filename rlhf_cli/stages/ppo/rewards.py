"""From the reward sources' scores to the reward of each token.

Shapes: R responses, T sampled tokens of the longest response.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

import torch
from torch import Tensor

from rlhf_cli.ops.kl import kl_estimate
from rlhf_cli.reward.rewards import RunningMoments, with_crashes_last
from rlhf_cli.rl.scoring import ScoredResponses, crashed
from rlhf_cli.rollout.sample import Sample
from rlhf_cli.schema import PpoConfig


def final_scores(
    config: PpoConfig,
    samples: Sequence[Sample],
    scored: ScoredResponses,
    statistics: dict[str, Any] | None,
    updates: bool = True,
) -> tuple[dict[str, Any] | None, Tensor]:
    """Normalize and clip the rewards, penalize truncated and overlong responses, and apply the rules.

    A crashed episode never scores above another.

    Args:
        statistics: The running mean and variance of earlier rewards, with reward.moments=running.
        updates: Add these rewards to the statistics. If not, they are clipped only from below, because a policy
            outgrows fixed statistics.

    Returns:
        The updated statistics, and the scores, (R,) fp64.
    """
    rewards = scored.reward
    if config.reward.has_running_moments:
        running = RunningMoments(**statistics or {})
        if updates:
            running.update(rewards)
        statistics = asdict(running)
        rewards = running.normalise(rewards)
        if config.reward.clip is not None:
            rewards = rewards.clamp(-config.reward.clip, config.reward.clip if updates else None)
    scores = rewards.clone()
    for i, sample in enumerate(samples):
        if not sample.is_finished:
            scores[i] = config.ppo.scored_ending(rewards[i].item())
    if config.ppo.overlong_tokens:
        lengths = torch.tensor([sample.num_sampled for sample in samples], dtype=torch.float64)
        scores -= overlong_penalty(lengths, config.generation.max_new_tokens, config.ppo.overlong_tokens)
    return statistics, with_crashes_last(scored.with_rules(scores), crashed(samples))


def overlong_penalty(lengths: Tensor, max_length: int, num_tokens: int) -> Tensor:
    """A penalty that grows from 0 to 1 over the last `num_tokens` before `max_length` (DAPO, arXiv 2503.14476, eq. 13).

    Args:
        lengths: The number of tokens of each response, (R,).
    """
    return ((lengths - (max_length - num_tokens)) / num_tokens).clamp(0, 1)


@torch.no_grad()
def token_rewards(
    scores: Tensor, logprobs: Tensor, ref_logprobs: Tensor, keep_mask: Tensor, kl_coef: float, kl_estimator: str = "k1"
) -> Tensor:
    """Give each token its KL penalty, and add the response's score to the last one (arXiv 1909.08593, eq. 2).

    Args:
        scores: (R,).
        logprobs, ref_logprobs: Under the policy that sampled and under the reference, (R, T).
        keep_mask: True for sampled tokens, (R, T).

    Returns:
        (R, T), at least fp32, with 0 on padding.
    """
    assert scores.shape == keep_mask.shape[:1], (scores.shape, keep_mask.shape)
    assert keep_mask.any(1).all(), "a response without tokens has no place for its score"
    rewards = -kl_coef * kl_estimate(logprobs, ref_logprobs, kl_estimator)
    # Without a penalty, 0 x the estimate would be NaN where k3 has overflowed.
    rewards = torch.zeros_like(rewards) if kl_coef == 0 else rewards.masked_fill(~keep_mask, 0.0)
    last = keep_mask.shape[1] - 1 - keep_mask.flip(1).to(torch.uint8).argmax(1)
    return rewards.scatter_add(1, last[:, None], scores[:, None].to(rewards.dtype))
