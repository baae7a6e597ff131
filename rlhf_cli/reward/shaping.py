"""From the reward sources' values to each response's score. Training, selection and evaluation read only the result.

Shapes: N responses, P prompts. Scores are fp64, and NaN where they are missing.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from enum import IntEnum
from itertools import compress
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from rlhf_cli.data.sample import Sample
from rlhf_cli.ops.ranking import group_minimum
from rlhf_cli.options.schema.reward import RewardSourceConfig, ScorePlan
from rlhf_cli.options.schema.verifiers import deciding_sources
from rlhf_cli.reward.rules import matched_rules, rule_names
from rlhf_cli.reward.where import matches

MARGIN = 0.1  # between a penalized response and its peers; small, so that a penalty that is low enough stays as written
REFUSED = -math.inf  # a source's value for a response that it refuses, although it grades another one to that row
LEAST_STD = 1e-6  # relative to the mean; a smaller one is the rounding of equal scores (fp32 eps is 1.2e-7)
MIN_FROZEN_REWARDS = 16  # their standard deviation has an error of 18%


class Tier(IntEnum):
    """A response ranks below those of every earlier tier."""

    ORDINARY = 0
    AS_WRONG = 1  # by missing_eos=last or set:0; it ties with a lowest peer at 0, a verifier's wrong answer
    PENALIZED = 2
    DISCARDED = 3
    CRASHED = 4


class Response(NamedTuple):
    """The facts of a response that rules, penalties and alarms read. The tokens of its text exclude its end."""

    text: str
    has_crashed: bool = False
    is_finished: bool = True
    num_tokens: int = 0
    num_text_tokens: int = 0
    group: int = 0
    text_ids: Sequence[int] | np.ndarray = ()
    columns: Mapping[str, Any] = {}

    @staticmethod
    def of(sample: Sample) -> Response:
        num_tokens = sample.num_sampled
        num_text = num_tokens - 1 if sample.num_text_tokens is None else sample.num_text_tokens
        has_crashed = sample.ending == "crash"
        return Response(
            sample.text,
            has_crashed,
            sample.is_finished,
            num_tokens,
            num_text,
            sample.group,
            sample.text_ids,
            sample.columns,
        )


class RunningMoments(NamedTuple):
    """The mean and the sum of squared deviations of all rewards so far (Chan, Golub and LeVeque 1979)."""

    count: int = 0  # type: ignore[assignment]  # checkpoints store this name, which hides tuple.count
    mean: float = 0.0
    m2: float = 0.0

    def updated(self, values: Tensor) -> RunningMoments:
        """Return the statistics that include these values, (N,), as far as they are not missing."""
        values = values[~values.isnan()].double()
        if not len(values):
            return self
        mean = float(values.mean())
        total = self.count + len(values)
        step = mean - self.mean
        m2 = self.m2 + (float(((values - mean) ** 2).sum()) + step**2 * self.count * len(values) / total)
        return RunningMoments(total, self.mean + step * len(values) / total if self.count else mean, m2)

    @property
    def has_spread(self) -> bool:
        return math.sqrt(self.m2 / max(1, self.count)) > LEAST_STD * abs(self.mean)

    @property
    def gives_scale(self) -> bool:
        return self.count >= MIN_FROZEN_REWARDS and self.has_spread

    @property
    def std(self) -> float:
        """The population's standard deviation; 1 for fewer than two values, and for equal ones."""
        return math.sqrt(self.m2 / self.count) if self.has_spread else 1.0


NO_MOMENTS = RunningMoments()


class Scores(NamedTuple):
    """The scores of N responses. Every tensor has the shape (N,).

    Attributes:
        by_source: Each source's value, unweighted; NaN where it does not apply.
        total: Their weighted sum, for display.
        reward: The sum after rules, on the sources' scale.
        task_score: The same after running normalization and its clipping. Group filters read it, so that length
            penalties alone keep no group.
        score: After length penalties too. This is what is trained on.
        task_tiers, tiers: The `Tier` of each response in the two above, and in `score`.
        hits: By rule, True for the responses that match it.
        groups: Equal for the responses that are compared with each other.
        moments: The statistics of running normalization that were applied.
        measured: The statistics for the next batch. They differ from `moments` if only `scales_margin` needs them.
        excluded: For each source with a `where`, True for the responses whose rows are outside it.
        given: The sources' values as they gave them, with `REFUSED`. Only these give the same scores again.
    """

    by_source: dict[str, Tensor]
    total: Tensor
    reward: Tensor
    task_score: Tensor
    score: Tensor
    task_tiers: Tensor
    tiers: Tensor
    hits: dict[str, Tensor]
    groups: Tensor
    moments: RunningMoments
    measured: RunningMoments = NO_MOMENTS
    excluded: Mapping[str, Tensor] = {}
    given: Mapping[str, Tensor] = {}

    @property
    def has_bonus(self) -> Tensor:
        """True for the responses whose reward a rule has raised."""
        return (self.task_tiers == Tier.ORDINARY) & (self.reward > self.total)

    @property
    def plain_reward(self) -> Tensor:
        """The reward as evaluations count it: without the floor of missing_eos=last."""
        return self.reward.where(self.task_tiers != Tier.AS_WRONG, self.total)

    def rules_of(self, index: int) -> list[str]:
        return [name for name, hit in self.hits.items() if hit[index]]


class _RuleResults(NamedTuple):
    """The effect of the rules on N responses. Every tensor has the shape (N,).

    Attributes:
        hits: By rule, True for the responses that match it.
        bonus, penalty: The lowest score of the matched rules is a bonus if it is positive, and else a penalty. Both
            are NaN where they do not apply.
        tiers: The `Tier` that the rules assign.
    """

    hits: dict[str, Tensor]
    bonus: Tensor
    penalty: Tensor
    tiers: Tensor

    def with_bonus(self, values: Tensor) -> Tensor:
        return values.where(self.bonus.isnan(), self.bonus)


def shape(
    plan: ScorePlan,
    by_source: Mapping[str, Tensor],
    responses: Sequence[Response],
    moments: RunningMoments = NO_MOMENTS,
    is_held_out: bool = False,
    costs: Tensor | float = 0.0,
) -> Scores:
    """Compute the scores of responses that are compared with each other.

    A missing score stays missing, unless a rule or a fixed penalty gives one. A rule with a positive score is a bonus,
    and replaces the reward. Any other rule, and missing_eos=set or last, never raises a score and ranks the response
    below its unpenalized peers. A response that a weighted source has refused ranks like a discarded one. A row outside
    the `where` of every weighted source never gets a score.

    Args:
        moments: Those of earlier rewards. With running normalization, these rewards are added to them first; with
            `plan.freezes_moments`, only until there are enough to give a scale.
        is_held_out: The responses form one group. Existing moments stay fixed, so that evaluations can be compared,
            and scores are clipped only from below, because a policy outgrows them. `rank_last` is left to
            `apply_floor`, which knows the first evaluation.
        costs: Subtracted like a length penalty, (N,).
    """
    given = by_source
    by_source = with_worst_grades(plan.sources, given)
    excluded = _excluded(plan, by_source, responses)
    deciding = list(compress(by_source, deciding_sources(plan.sources)))
    is_covered = (count_matching(deciding, excluded, len(responses)) > 0) | (not deciding)
    has_crashed = is_covered & torch.tensor([response.has_crashed for response in responses], dtype=torch.bool)
    is_truncated = is_covered & torch.tensor([not response.is_finished for response in responses], dtype=torch.bool)
    groups = _peer_groups(plan, responses, is_held_out)
    rules = _apply_rules(plan, responses, is_covered)
    crash_tiers = Tier.CRASHED * has_crashed
    task_tiers = rules.tiers.maximum(crash_tiers)
    for source, values in zip(plan.sources, given.values(), strict=True):
        if source.weight:
            task_tiers = task_tiers.maximum(Tier.DISCARDED * (values == REFUSED))
    if plan.ranks_truncated_last:
        task_tiers = task_tiers.maximum(Tier.AS_WRONG * (is_truncated & rules.bonus.isnan()))

    total = weighted_sum(plan, by_source, excluded, len(responses))
    if plan.clip is not None and not plan.is_running:
        total = total.clamp(-plan.clip, plan.clip)

    measured = _measure(plan, moments, total[~has_crashed], is_held_out)
    moments = measured if plan.is_running else NO_MOMENTS
    margin = MARGIN * (measured.std / moments.std)

    def ranked(values: Tensor, tiers: Tensor) -> Tensor:
        values = values.fmin(rules.penalty)
        if is_held_out:
            return values
        return rank_last(values, tiers, groups, is_unscored=total.isnan(), truncation_margin=margin)

    normalized = (total - moments.mean) / moments.std
    unclipped = ranked(rules.with_bonus(normalized), task_tiers)
    unit = math.nan if plan.is_running and not moments.count else moments.std  # rules have no scale before any reward
    reward = total.where(unclipped == normalized, moments.mean + unit * unclipped)
    if plan.clip is not None and plan.is_running:
        normalized = normalized.clamp(-plan.clip, None if is_held_out else plan.clip)

    task_score = ranked(rules.with_bonus(normalized), task_tiers)
    score, tiers = _penalize_truncated(plan, rules.with_bonus(normalized), task_tiers, is_truncated)
    score = ranked(score - costs - _overlong_penalty(plan, responses), tiers)
    return Scores(
        by_source=dict(by_source),
        total=rank_last(total, crash_tiers),
        reward=reward,
        task_score=task_score,
        score=score,
        task_tiers=task_tiers,
        tiers=tiers,
        hits=rules.hits,
        groups=groups,
        moments=moments,
        measured=measured,
        excluded=excluded,
        given=given,
    )


def with_worst_grades(sources: Sequence[RewardSourceConfig], by_source: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Replace `REFUSED` by the end of the source's scale that lowers the reward, or else by its worst value here."""
    graded = {}
    for source, (name, values) in zip(sources, by_source.items(), strict=True):
        is_refused = values == REFUSED
        if is_refused.any():
            known = [0.0, 1.0] if source.kind.is_bounded else values[values.isfinite()].tolist()
            values = values.masked_fill(is_refused, (max if source.weight < 0 else min)(known, default=math.nan))
        graded[name] = values
    return graded


def _excluded(plan: ScorePlan, names: Iterable[str], responses: Sequence[Response]) -> dict[str, Tensor]:
    """Return `Scores.excluded`. Stored values cannot tell these responses from those without a verdict."""
    return {
        name: torch.tensor([not matches(source.where, response.columns) for response in responses], dtype=torch.bool)
        for name, source in zip(names, plan.sources, strict=True)
        if source.where
    }


def count_matching(names: Sequence[str], excluded: Mapping[str, Tensor], num_responses: int) -> Tensor:
    """Count for each response, (N,), the named sources from which it is not `excluded`."""
    return torch.full((num_responses,), len(names)) - sum(excluded[name].long() for name in names if name in excluded)


def _peer_groups(plan: ScorePlan, responses: Sequence[Response], is_held_out: bool) -> Tensor:
    """Return ids, (N,), that are equal for the responses that are compared with each other."""
    if plan.compares_groups and not is_held_out:
        return torch.tensor([response.group for response in responses], dtype=torch.int64)
    return torch.zeros(len(responses), dtype=torch.int64)


def _apply_rules(plan: ScorePlan, responses: Sequence[Response], keep_mask: Tensor) -> _RuleResults:
    """Match the responses in `keep_mask`, (N,), against the plan's rules."""
    matched = [
        matched_rules(plan.rules, response.text, response.num_text_tokens) if is_kept and plan.rules else {}
        for response, is_kept in zip(responses, keep_mask.tolist(), strict=True)
    ]
    lowest_scores = []
    discards = []
    for rules in matched:
        scores = [rule.score for rule in rules.values() if rule.action == "score"]
        lowest_scores.append(min(scores, default=math.nan))
        discards.append(any(rule.action == "discard" for rule in rules.values()))
    lowest = torch.tensor(lowest_scores, dtype=torch.float64)
    is_discarded = torch.tensor(discards, dtype=torch.bool)
    return _RuleResults(
        hits={name: torch.tensor([name in rules for rules in matched]) for name in rule_names(plan.rules)},
        bonus=lowest.where(lowest > 0, math.nan),
        penalty=lowest.where(lowest <= 0, math.nan),
        tiers=torch.maximum(Tier.PENALIZED * (lowest <= 0), Tier.DISCARDED * is_discarded),
    )


def _penalize_truncated(plan: ScorePlan, scores: Tensor, tiers: Tensor, is_truncated: Tensor) -> tuple[Tensor, Tensor]:
    """Return the scores and tiers after missing_eos=subtract or set. Every tensor has the shape (N,)."""
    treatment, _, amount = plan.missing_eos.lower().partition(":")
    if treatment == "subtract":
        return scores - float(amount) * is_truncated.double(), tiers
    if treatment == "set":
        capped = scores.fmin(scores.new_tensor(float(amount)))
        tier = Tier.PENALIZED if float(amount) else Tier.AS_WRONG
        return scores.where(~is_truncated, capped), tiers.maximum(tier * is_truncated)
    return scores, tiers


def _measure(plan: ScorePlan, moments: RunningMoments, rewards: Tensor, is_held_out: bool) -> RunningMoments:
    """Return the statistics of the run's rewards, if the plan needs any."""
    if not (plan.is_running or (plan.scales_margin and plan.ranks_truncated_last)):
        return NO_MOMENTS
    is_frozen = (plan.freezes_moments or not plan.is_running) and moments.gives_scale
    return moments if is_frozen or (is_held_out and moments.count) else moments.updated(rewards)


def rank_last(
    scores: Tensor,
    tiers: Tensor,
    groups: Tensor | None = None,
    is_peer: Tensor | bool = True,
    is_unscored: Tensor | bool = False,
    truncation_margin: float = MARGIN,
) -> Tensor:
    """Lower penalized and discarded responses below their group's earlier tiers, and crashes to 0 or the lowest score.

    Without `groups`, all responses form one. Only those with `is_peer` set a floor. A response that `is_unscored` has
    only its penalty, which is the highest score of its tier, so it gets the lowest one instead.
    """
    everyone = torch.zeros_like(tiers)
    groups = everyone if groups is None else groups
    for tier in (Tier.AS_WRONG, Tier.PENALIZED, Tier.DISCARDED):
        floor = group_minimum(scores, groups, (tiers < tier) & is_peer)
        margin = truncation_margin if tier == Tier.AS_WRONG else MARGIN
        scores = scores.where((tiers != tier) | floor.isinf(), _below(scores, tiers, floor, margin))
        lowest = group_minimum(scores, groups, (tiers == tier) & is_peer)
        scores = torch.where((tiers == tier) & is_unscored, scores.minimum(lowest), scores)
    has_crashed = tiers == Tier.CRASHED
    lowest = group_minimum(scores, everyone, ~has_crashed & is_peer).clamp(max=0.0)
    return scores.where(~has_crashed, scores.fmin(lowest))


def _below(scores: Tensor, tiers: Tensor, peers: Tensor, margin: float) -> Tensor:
    """Cap the scores of responses by those of peers from an earlier tier."""
    may_tie = (tiers == Tier.AS_WRONG) & (peers == 0)
    return scores.fmin(peers.where(may_tie, peers - margin))


def weighted_sum(
    plan: ScorePlan, by_source: Mapping[str, Tensor], excluded: Mapping[str, Tensor], count: int
) -> Tensor:
    """Sum the sources that apply to each of `count` responses; NaN if no weighted source does.

    A judge's or a model's missing score is unknown and not zero, so it also gives NaN, unless the row is `excluded`.
    """
    total = torch.zeros(count, dtype=torch.float64)
    for source, (name, values) in zip(plan.sources, by_source.items(), strict=True):
        if name in excluded:
            values = values.masked_fill(excluded[name], 0.0)
        is_needed = source.weight and source.kind.is_learned
        total += source.weight * (values if is_needed else values.nan_to_num(0.0))
    needed = list(compress(by_source.values(), deciding_sources(plan.sources)))
    return total.masked_fill(torch.stack(needed).isnan().all(0), math.nan) if needed else total


def discarding_rules(plan: ScorePlan, response: Response) -> list[str]:
    """Name the rules that discard a response. This needs no reward, so it can be asked before scoring."""
    matched = matched_rules(plan.rules, response.text, response.num_text_tokens)
    return [name for name, rule in matched.items() if rule.action == "discard" and not response.has_crashed]


def _overlong_penalty(plan: ScorePlan, responses: Sequence[Response]) -> Tensor | float:
    """A penalty that grows from 0 to 1 over the last tokens before the limit (DAPO, arXiv 2503.14476, eq. 13)."""
    if not plan.overlong_tokens:
        return 0.0
    lengths = torch.tensor([response.num_tokens for response in responses], dtype=torch.float64)
    return ((lengths - (plan.max_new_tokens - plan.overlong_tokens)) / plan.overlong_tokens).clamp(0, 1)
