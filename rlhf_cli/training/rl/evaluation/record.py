"""The held-out values of a policy by prompt, and the differences between policies.

A response has one value for each measure. Every mean, gain and win rate is plain arithmetic on these values. All
evaluations of a run have the same prompts, so the error of a comparison is that of the paired differences. Several
responses to one prompt are averaged first, since they are not independent.

Crashed and penalized responses lie below the initial policy's unpenalized ones. If those are fewer than 8 and fewer
than half, later evaluations add theirs until there are enough. That can lower the final `eval_reward_before` below the
logged value.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import zip_longest
from typing import NotRequired, TypedDict

import numpy as np
import torch

from rlhf_cli.common.stats.means import ROUNDING, Mean, mean_of
from rlhf_cli.options.schema.stages.rl import MIN_PROMPTS
from rlhf_cli.reward.rewards import nan_to_none
from rlhf_cli.reward.shaping import LEAST_STD, Scores, Tier, rank_last


class Evaluation(TypedDict):
    """The results of one evaluation, as checkpoints store them.

    Attributes:
        iteration: The number of iterations before it.
        values: By measure ("reward", "reward/NAME", "score", "kl"), one for each response; None where there is none.
            Rewards and scores are on the sources' scale.
        tiers: Each response's `Tier`, for the measures in which some responses rank last.
        scale: The mean and standard deviation of running normalization. Penalties are written on that scale.
        signs: The rise of each sign of collapse since the start.
        kl: The KL that training has added, in nats per response.
        length: The mean number of tokens of the responses on which that KL was measured.
        samples_per_prompt: How many consecutive responses have one prompt; 1 if it is absent.
    """

    iteration: int
    values: dict[str, list[float | None]]
    tiers: dict[str, list[int]]
    scale: list[float]
    signs: NotRequired[dict[str, float]]
    kl: NotRequired[float]
    length: NotRequired[float]
    samples_per_prompt: NotRequired[int]


def evaluation_of(iteration: int, scores: Scores, has_score: bool) -> Evaluation:
    """Record held-out scores, to which `apply_floor` is still to be applied. Only a crash lowers a single source."""
    crashes = scores.tiers.where(scores.tiers == Tier.CRASHED, Tier.ORDINARY)
    moments = scores.moments
    measures = {f"reward/{name}": (values, crashes) for name, values in scores.by_source.items()}
    for name, is_excluded in scores.excluded.items():
        measures[f"reward/{name}"] = (scores.by_source[name], crashes.masked_fill(is_excluded, Tier.ORDINARY))
    if measures:
        measures["reward"] = (scores.reward, scores.task_tiers)
    if has_score:
        measures["score"] = (moments.mean + moments.std * scores.score, scores.tiers)
    return Evaluation(
        iteration=iteration,
        values={name: nan_to_none(values) for name, (values, _) in measures.items()},
        tiers={name: tiers.tolist() for name, (_, tiers) in measures.items() if tiers.any()},
        scale=[moments.mean, moments.std],
    )


def apply_floor(evaluations: Sequence[Evaluation]) -> None:
    """Lower the responses that crashed, or that the user's rules and penalties rank last, in place.

    All policies share one floor: if each followed its own worst response, that one would decide many prompts. It lies
    below the first evaluation's unpenalized responses. While these are too few, later evaluations add theirs.
    Repeating the call changes nothing.
    """
    for measure in {name for evaluation in evaluations for name in evaluation["tiers"]}:
        measured = [evaluation for evaluation in evaluations if measure in evaluation["values"]]
        values = torch.from_numpy(np.array([each["values"][measure] for each in measured], np.float64))
        tiers = torch.tensor([each["tiers"].get(measure, [Tier.ORDINARY] * values.shape[1]) for each in measured])
        counts = ((tiers == Tier.ORDINARY) & ~values.isnan()).sum(1)
        sets_floor = counts.cumsum(0) - counts < min(MIN_PROMPTS, values.shape[1] / 2)
        is_peer = sets_floor[:, None].expand_as(tiers)
        mean, std = (0.0, 1.0) if measure.startswith("reward/") else measured[-1]["scale"]
        normalized = (values - mean) / std
        ranked = rank_last(normalized.ravel(), tiers.ravel(), is_peer=is_peer.ravel()).view_as(values)
        lowered = values.where((normalized - ranked).abs() < ROUNDING, mean + std * ranked)
        for evaluation, row in zip(measured, lowered, strict=True):
            evaluation["values"][measure] = nan_to_none(row)


def by_prompt(evaluation: Evaluation, values: Sequence[float | None]) -> list[float]:
    """Average the values of an evaluation's responses to each prompt; NaN for a prompt without any."""
    size = evaluation.get("samples_per_prompt", 1)
    return [mean_of(values[start : start + size]).mean for start in range(0, len(values), size)]


def mean_in(evaluation: Evaluation, measure: str) -> Mean:
    return mean_of(by_prompt(evaluation, evaluation["values"][measure]))


def count_prompts(evaluation: Evaluation) -> int:
    return max(map(len, evaluation["values"].values()), default=0) // evaluation.get("samples_per_prompt", 1)


def leads(first: Evaluation, second: Evaluation, measure: str) -> list[float | None]:
    """Subtract `second` from `first` for each response; None where one of them has no value."""
    pairs = zip(first["values"][measure], second["values"][measure], strict=True)
    return [None if ours is None or theirs is None else ours - theirs for ours, theirs in pairs]


def difference(first: Evaluation, second: Evaluation, measure: str) -> Mean:
    """Subtract `second` from `first`, on the prompts that have a value in both."""
    lead = mean_of(by_prompt(first, leads(first, second, measure)))
    # A reward model's scores of the same responses differ by rounding, such as after a change of its batches.
    rows = zip_longest(first["values"][measure], first["tiers"].get(measure, ()))
    size = np.median([abs(value) for value, tier in rows if value is not None and not tier] or 0.0)
    is_tie = abs(lead.mean) < max(ROUNDING * max(1.0, first["scale"][1]), LEAST_STD * size)
    return lead._replace(mean=0.0) if is_tie else lead


def paired_gain(evaluations: Sequence[Evaluation], iteration: int, measure: str | None) -> Mean | None:
    """The gain of an evaluated policy over the initial one; None if they have no scored prompt in common."""
    start = evaluation_at(evaluations, 0)  # there is none after resume=edited
    result = evaluation_at(evaluations, iteration)
    if measure is None or start is None or result is None or measure not in start["values"].keys() & result["values"]:
        return None
    gain = difference(result, start, measure)
    return gain if gain.num_values else None


def describe(lead: Mean) -> str:
    return f"{lead.mean:.3g}" + ("" if lead.stderr is None or lead.stderr < ROUNDING else f" ± {lead.stderr:.2g}")


def evaluation_at(evaluations: Sequence[Evaluation], iteration: int | None) -> Evaluation | None:
    return next((evaluation for evaluation in evaluations if evaluation["iteration"] == iteration), None)


def num_scored(evaluation: Evaluation, measure: str) -> int:
    return sum(value is not None for value in evaluation["values"].get(measure, ()))
