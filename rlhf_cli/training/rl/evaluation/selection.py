"""The rule that chooses the policy of a PPO, GRPO or RAFT run. docs/topics/best-policy.md states it in words."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from rlhf_cli.common.stats.means import CLEAR_ERRORS
from rlhf_cli.options.schema.alarms import MAX_KL_PER_TOKEN
from rlhf_cli.training.rl.evaluation.record import Evaluation, count_prompts, difference, num_scored
from rlhf_cli.training.rl.evaluation.signs import exceeded_signs

KL_ALARM = "kl_budget"
LEAD_ERRORS = 2.0

Faults = Mapping[str, str]  # the reasons why a policy is ineligible, by the name of their alarm


class Rule(NamedTuple):
    """The measure to maximize, the limit on the KL per response, and the limits on the signs of collapse."""

    measure: str
    max_kl: float = math.inf
    signs: Mapping[str, float] = {}


class Choice(NamedTuple):
    """The iterations of the result, the best eligible policy and the last eligible one, and the faults of all."""

    result: int
    best: int
    last_eligible: int
    faults: Mapping[int, Faults]


def choose(evaluations: Sequence[Evaluation], rule: Rule) -> Choice:
    """Choose the last eligible policy, unless the best one beats it by two standard errors.

    The initial policy has no KL and no risen sign, so it is eligible. If it is not among the evaluations and no
    other policy is eligible, the earliest one takes its place. Since it fails the run as a result, it replaces a
    trained policy only for a lead or a fault that is clear.

    Args:
        evaluations: At least one, in the order of their iterations.
    """
    faults = {each["iteration"]: faults_of(each, rule) for each in evaluations}
    eligible = [each for each in evaluations if not faults[each["iteration"]]] or evaluations[:1]
    last = eligible[-1]
    best = _best(eligible, rule.measure)
    result = best if difference(best, last, rule.measure).exceeds(LEAD_ERRORS) else last
    if result["iteration"] == 0:
        trained = last if last["iteration"] else evaluations[-1]
        if not (difference(result, trained, rule.measure).is_clear or _has_clear_fault(trained, rule)):
            result = trained
    return Choice(result["iteration"], best["iteration"], last["iteration"], faults)


def _has_clear_fault(evaluation: Evaluation, rule: Rule) -> bool:
    """The difference of two fractions on N prompts has a standard error of at most √(1 / 2N)."""
    chance = CLEAR_ERRORS / math.sqrt(2 * count_prompts(evaluation))
    limits = {name: max(limit, chance) for name, limit in rule.signs.items()}
    return bool(faults_of(evaluation, rule._replace(signs=limits)))


def exceeds_kl_limit(kl: float, length: float, max_kl: float) -> bool:
    return kl > max_kl and kl > MAX_KL_PER_TOKEN * length


def describe_kl(kl: float, length: float) -> str:
    return f"the KL from training is {kl:.1f} nats per response and {kl / max(1.0, length):.2f} per token"


def faults_of(evaluation: Evaluation, rule: Rule) -> Faults:
    """Return the reasons why a policy is ineligible. They do not depend on any other evaluation."""
    faults = exceeded_signs(evaluation.get("signs", {}), rule.signs)
    kl = evaluation.get("kl", 0.0)
    length = evaluation.get("length", 0.0)
    if exceeds_kl_limit(kl, length, rule.max_kl):
        faults[KL_ALARM] = describe_kl(kl, length)
    return faults


def has_enough_scores(evaluation: Evaluation, evaluations: Sequence[Evaluation], measure: str) -> bool:
    return 2 * num_scored(evaluation, measure) >= max(num_scored(each, measure) for each in evaluations)


def _best(evaluations: Sequence[Evaluation], measure: str) -> Evaluation:
    """Return the earliest evaluation with the highest reward. One that has lost most of its scores cannot compete."""
    best, *others = (each for each in evaluations if has_enough_scores(each, evaluations, measure))
    for other in others:
        if difference(other, best, measure).mean > 0:
            best = other
    return best
