"""Rules that compare the evaluations of a run, prompt by prompt: which policy to keep, and when to raise an alarm.

All evaluations of a run have the same prompts, so the error of a comparison is that of the paired differences.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import zip_longest
from operator import itemgetter
from typing import TypedDict

import numpy as np
import torch
from torch import Tensor
from typing_extensions import NotRequired

from rlhf_cli.reward.rewards import nan_to_none
from rlhf_cli.reward.shaping import LEAST_STD, Scores, Tier, pair_leads, rank_last
from rlhf_cli.schema.stages.rl import MIN_PROMPTS
from rlhf_cli.stats.means import ROUNDING, Mean, mean_of


class Evaluation(TypedDict):
    """The results of one evaluation by prompt, as checkpoints store them.

    Attributes:
        iteration: After which it ran.
        values: By measure ("reward", "reward/NAME", "score", "kl"), one for each prompt; None where there is none.
        tiers: Each response's `Tier`, for the measures that rank some responses last.
        compared: For those measures, the values on the floor of the first evaluation alone. If they followed their
            own evaluation's worst response, that one would decide many prompts.
        scale: The mean and standard deviation that normalize the measure "reward".
    """

    iteration: int
    values: dict[str, list[float | None]]
    tiers: dict[str, list[int]]
    compared: NotRequired[dict[str, list[float | None]]]
    scale: list[float]


def evaluation_of(iteration: int, scores: Scores, has_score: bool, first: Evaluation | None = None) -> Evaluation:
    """Record held-out scores. A single source is ranked by its own values, so only a crash lowers it.

    Args:
        first: The first evaluation, which sets the floor for responses that rank last.
    """
    crashes = scores.tiers.where(scores.tiers == Tier.CRASHED, Tier.ORDINARY)
    measures = {f"reward/{name}": (values, crashes) for name, values in scores.by_source.items()}
    if measures:
        measures["reward"] = (scores.reward, scores.task_tiers)
    if has_score:
        measures["score"] = (scores.score, scores.tiers)
    evaluation = Evaluation(
        iteration=iteration,
        values={name: nan_to_none(values) for name, (values, _) in measures.items()},
        tiers={name: tiers.tolist() for name, (_, tiers) in measures.items() if tiers.any()},
        scale=[scores.moments.mean, scores.moments.std],
    )
    compared: dict[str, list[float | None]] = {}
    is_unscored = scores.total.isnan()
    for name in evaluation["tiers"]:
        baseline = first if first and name in first["values"] else evaluation
        values, tiers, mean, std = _normalized((evaluation, baseline), name)
        is_baseline = torch.arange(values.numel()) >= values.shape[1]
        lowered = rank_last(values.ravel(), tiers.ravel(), None, is_baseline, is_unscored.repeat(2))[~is_baseline]
        on_own_floor = rank_last(lowered, tiers[0], is_unscored=is_unscored)
        for results, ranked in ((compared, lowered), (evaluation["values"], on_own_floor)):
            results[name] = nan_to_none(measures[name][0].where(tiers[0] == Tier.ORDINARY, mean + std * ranked))
    evaluation["compared"] = compared
    return evaluation


def _normalized(evaluations: Sequence[Evaluation], measure: str) -> tuple[Tensor, Tensor, float, float]:
    """Return the values on the scale of penalties and the tiers, (evaluations, responses) each, and that scale."""
    columns = [(each["values"] | each.get("compared", {}))[measure] for each in evaluations]
    values = torch.from_numpy(np.array(columns, np.float64))
    tiers = torch.tensor([each["tiers"].get(measure, [Tier.ORDINARY] * values.shape[1]) for each in evaluations])
    mean, std = max(evaluations, key=itemgetter("iteration"))["scale"] if measure == "reward" else (0.0, 1.0)
    return (values - mean) / std, tiers, mean, std


def on_one_floor(evaluations: Sequence[Evaluation], measure: str) -> Tensor:
    """Return values, (evaluations, responses), in which a response that ranks last is below those of all policies."""
    values, tiers, mean, std = _normalized(evaluations, measure)
    lowered = mean + std * rank_last(values.ravel(), tiers.ravel()).view_as(values)
    own = torch.from_numpy(np.array([each["values"][measure] for each in evaluations], np.float64))
    return own.where(tiers == Tier.ORDINARY, lowered.minimum(own))


def leads(first: Evaluation, second: Evaluation, measure: str, per_prompt: int = 1) -> Tensor:
    """Subtract `second` from `first`, (prompts, pairs of responses); NaN where one has no value. See `pair_leads`."""
    values, tiers, _, std = _normalized((first, second), measure)
    return std * pair_leads(values.view(2, -1, per_prompt), tiers.view(2, -1, per_prompt)).flatten(1)


def difference(first: Evaluation, second: Evaluation, measure: str) -> Mean:
    """Subtract `second` from `first`, on the prompts that have a value in both."""
    lead = mean_of(leads(first, second, measure).ravel().tolist())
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
    return f"{lead.mean:.3g}" + ("" if lead.stderr is None else f" ± {lead.stderr:.2g}")


def evaluation_at(evaluations: Sequence[Evaluation], iteration: int | None) -> Evaluation | None:
    return next((evaluation for evaluation in evaluations if evaluation["iteration"] == iteration), None)


def num_scored(evaluation: Evaluation, measure: str) -> int:
    return sum(value is not None for value in evaluation["values"].get(measure, ()))


def share_most_prompts(first: Evaluation, second: Evaluation, measure: str) -> bool:
    """Whether both have a score for at least half as many prompts as the one with more scores."""
    most = max(num_scored(evaluation, measure) for evaluation in (first, second))
    return 2 * difference(first, second, measure).num_values >= most


def is_above(first: Evaluation, second: Evaluation, measure: str) -> bool:
    """Whether `first` is the better one. If few prompts have both scores and they do not tell, more scores decide."""
    lead = difference(first, second, measure)
    is_clear = lead.exceeds(1.0) or difference(second, first, measure).exceeds(1.0)
    if (is_clear and lead.num_values >= MIN_PROMPTS) or share_most_prompts(first, second, measure):
        return lead.mean > 0
    return num_scored(first, measure) > num_scored(second, measure)


def beats_last(evaluations: Sequence[Evaluation], best: Evaluation, measure: str) -> Evaluation | None:
    """Find an evaluation that is above the last one by more than the standard error of their difference.

    Args:
        best: The one whose weights are kept. It is tried first, and stands in for any that is not above it.
    """
    for candidate in (best, *evaluations[:-1]):
        lead = difference(best, candidate, measure)
        is_comparable = lead.num_values >= MIN_PROMPTS or share_most_prompts(best, candidate, measure)
        is_covered = is_comparable and lead.num_values > 1 and lead.mean >= 0
        if is_covered and difference(candidate, evaluations[-1], measure).exceeds(1.0):
            return candidate
    return None
