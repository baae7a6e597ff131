"""Rank the responses of a RAFT iteration, and select those to train on.

Shapes: N responses, in groups of consecutive ones; S selected.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from statistics import fmean
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from rlhf_cli.data.sample import Sample
from rlhf_cli.ops.kl import proportional_factor
from rlhf_cli.ops.ranking import group_minimum, penalty_unit
from rlhf_cli.options.schema import RaftConfig, RewardSourceConfig
from rlhf_cli.options.schema.reward import ScorePlan
from rlhf_cli.reward.correct import verdicts_of
from rlhf_cli.reward.rewards import nan_to_none
from rlhf_cli.reward.shaping import (
    NO_MOMENTS,
    REFUSED,
    Response,
    RunningMoments,
    Scores,
    Tier,
    discarding_rules,
    shape,
)
from rlhf_cli.reward.source import ResponseFormat, scored_response, stored_response
from rlhf_cli.rollout import storage
from rlhf_cli.rollout.storage import Row
from rlhf_cli.training.rl.engine_check import EngineGap

NEGLIGIBLE = 1e-6  # a smaller soft weight is not worth its forward pass
PENALTY_STEP = 0.1  # of `penalty_unit`; a smaller difference in the penalty does not break a tie
OWN = "mean_logprob"  # the reward where there is no source


class Selection(NamedTuple):
    """The responses of an iteration, and which of them are trained on; the same on every rank.

    Attributes:
        kl: log(policy / reference) of each response at the sampling temperature, NaN where unmeasured; (N,) fp64.
        ref_logprobs: Its log-probability under the reference, likewise.
        ranks: 1 for the best, within a prompt (strategy local) or overall (top); 0 for a response that is discarded,
            unscored or has crashed; (N,).
        is_eligible: True for the ranked responses that reach raft.min_reward, (N,).
        chosen: The indices of the responses that are trained on, ascending; (S,).
        weights: Their weights, (S,); None for equal ones.
        kl_coef: The coefficient with which they were ranked.
        gap: How far the engine that generated them was from the policy.
    """

    samples: list[Sample]
    scores: Scores
    kl: Tensor
    ref_logprobs: Tensor
    ranks: Tensor
    is_eligible: Tensor
    chosen: Tensor
    weights: Tensor | None
    kl_coef: float
    gap: EngineGap | None = None


def select(
    config: RaftConfig,
    samples: list[Sample],
    by_source: Mapping[str, Tensor],
    kl: Tensor,
    ref_logprobs: Tensor,
    moments: RunningMoments = NO_MOMENTS,
    kl_coef_for: Callable[[Scores], float] | None = None,
) -> Selection:
    """Rank the responses by their scores less the KL penalty, and choose the best eligible ones.

    Args:
        kl_coef_for: Replaces raft.kl_coef, given the scores without the penalty.
    """
    settings = config.raft
    plan = config.scoring._replace(sources=config.reward.sources or [RewardSourceConfig(type="function", name=OWN)])
    responses = [Response.of(sample) for sample in samples]
    scores = shape(plan, by_source, responses, moments)
    ranking = scores
    kl_coef = kl_coef_for(scores) if kl_coef_for else settings.kl_coef
    if kl_coef:
        if settings.kl_controller == "proportional":
            kl_coef *= proportional_factor(float(kl.mean()), fmean(response.num_tokens for response in responses))
        ranking = shape(plan, by_source, responses, moments, costs=_coarse_in_ties(kl_coef * kl, scores))
        scores = shape(plan, by_source, responses, moments, costs=kl_coef * kl)
    is_ranked = (scores.tiers < Tier.DISCARDED) & ~scores.total.isnan()
    is_eligible = is_ranked & ~is_below_minimum(plan, scores, settings.min_reward)
    weights = None
    if settings.soft_temperature is None:
        quota = settings.keep if settings.strategy == "local" else settings.batch_size
        chosen = (is_eligible & (_ranks(ranking, is_eligible) <= quota)).nonzero().squeeze(1)
    else:
        groups = _groups(scores, is_eligible)
        all_weights = torch.cat([(group / settings.soft_temperature).softmax(0) for group in groups])
        chosen = (is_eligible & (all_weights > NEGLIGIBLE)).nonzero().squeeze(1)
        weights = all_weights[chosen]
    ranks = _ranks(ranking, is_ranked)
    return Selection(samples, scores, kl, ref_logprobs, ranks, is_eligible, chosen, weights, kl_coef)


def _coarse_in_ties(costs: Tensor, scores: Scores) -> Tensor:
    """Round the costs (N,) of peers with equal scores down to whole steps above their lowest.

    A ranking would otherwise turn the smallest difference in KL into a full preference.
    """
    keys = torch.stack([scores.groups.double(), scores.score.nan_to_num()], 1)
    _, ties = keys.unique(dim=0, return_inverse=True)
    lowest = group_minimum(costs, ties, ~scores.score.isnan())
    step = PENALTY_STEP * penalty_unit(scores.score)
    return costs.where(lowest.isinf(), lowest + step * ((costs - lowest) / step).floor())


def _groups(scores: Scores, keep_mask: Tensor) -> Sequence[Tensor]:
    """Split the scores by group, with -inf for the responses that are not kept."""
    assert scores.score[keep_mask].isfinite().all(), "a score that is NaN or infinite cannot be ranked"
    _, sizes = scores.groups.unique_consecutive(return_counts=True)
    return torch.split(scores.score.where(keep_mask, -math.inf), sizes.tolist())


def _ranks(scores: Scores, keep_mask: Tensor) -> Tensor:
    """Rank the kept responses of each group from 1, and give the others 0; (N,). Ties go to the lower index."""
    orders = (group.argsort(descending=True, stable=True) for group in _groups(scores, keep_mask))
    return torch.cat([order.argsort() + 1 for order in orders]).where(keep_mask, 0)


def is_below_minimum(plan: ScorePlan, scores: Scores, min_reward: float | str | None) -> Tensor:
    """Find the responses, (N,) bool, that raft.min_reward excludes.

    `auto` excludes the incorrect ones, unless they have partial credit or a rule's bonus. A source without a positive
    weight is not asked, since what is only logged must not change training.
    """
    if not isinstance(min_reward, str):
        return scores.task_score < (-math.inf if min_reward is None else min_reward)
    sources = [source if source.weight > 0 else replace(source, verifier=False) for source in plan.sources]
    (verdicts,) = verdicts_of(sources, [scores]) or [[None] * len(scores.total)]
    is_spared = scores.has_bonus
    for source, values in zip(sources, scores.by_source.values(), strict=True):
        if source.is_verifier and source.partial_credit:
            is_spared |= (values > 0) & (values < 1)
    return torch.tensor([verdict is False for verdict in verdicts]) & ~is_spared


def row_builder(selection: Selection, config: RaftConfig, format: ResponseFormat) -> Callable[[int], Row]:
    """Return a function from a response's index to its row of generated.jsonl.

    A row has the inputs of `select`, and says why the response is trained on or not.
    """
    scores = selection.scores
    columns = response_columns(selection)
    weights = {}
    if selection.weights is not None:
        weights = dict(zip(selection.chosen.tolist(), selection.weights.tolist(), strict=True))

    def row_of(i: int) -> Row:
        sample = selection.samples[i]
        why_not = "others rank higher" if selection.is_eligible[i] else "below raft.min_reward"
        refused_by = [name for name, values in scores.given.items() if values[i] == REFUSED]
        if columns["rank"][i] is None:
            rules = ", ".join(discarding_rules(config.scoring, Response.of(sample)))
            cause = "crash" if sample.ending == "crash" else "refused" if refused_by else "unscored"
            why_not = f"discarded: {rules or cause}"
        return {
            "sample": i,
            **sample.prompt_columns,
            **storage.response_row(sample, stored_response(sample, scored_response(sample, format))),
            "reward": nan_to_none(scores.total[i]),
            **{f"reward/{name}": nan_to_none(values[i]) for name, values in scores.by_source.items()},
            "ref_logprob": nan_to_none(selection.ref_logprobs[i]),
            **{name: columns[name][i] for name in ("kl", "score", "rank")},
            "kept": columns["trained"][i],
            "why_not": None if columns["trained"][i] else why_not,
            "rules": scores.rules_of(i),
            **({"weight": weights[i]} if i in weights else {}),
            **({"refused_by": refused_by} if refused_by else {}),
        }

    return row_of


def response_columns(selection: Selection) -> dict[str, list[Any]]:
    """The columns that RAFT adds to rollouts/. A response without a rank has no score there."""
    chosen = set(selection.chosen.tolist())
    return {
        "score": nan_to_none(selection.scores.score.where(selection.ranks > 0, math.nan)),
        "rank": [rank or None for rank in selection.ranks.tolist()],
        "trained": [i in chosen for i in range(len(selection.samples))],
        "kl": nan_to_none(selection.kl),
    }


def stored_measures(rows: Sequence[Row]) -> tuple[dict[str, Tensor], Tensor, Tensor]:
    """Return the sources' values, the KL and the reference's log-probability from the rows of `row_builder`."""

    def column(name: str) -> Tensor:
        return torch.from_numpy(np.array([row[name] for row in rows], np.float64))  # None becomes NaN

    by_source = {name.removeprefix("reward/"): column(name) for name in rows[0] if name.startswith("reward/")}
    for i, row in enumerate(rows):
        for name in row.get("refused_by", ()):
            by_source[name][i] = REFUSED
    return by_source, column("kl"), column("ref_logprob")
