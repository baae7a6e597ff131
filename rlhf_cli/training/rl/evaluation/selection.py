"""The rule that chooses the policy of a PPO, GRPO or RAFT run. docs/topics/best-policy.md states it in words."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from rlhf_cli.options.schema.alarms import MAX_KL_PER_TOKEN
from rlhf_cli.training.rl.evaluation.record import Evaluation, difference, num_scored
from rlhf_cli.training.rl.evaluation.signs import MAY_BE_INTENDED, exceeded_signs

KL_ALARM = "kl_budget"
LEAD_ERRORS = 2.0

Faults = Mapping[str, str]  # the limits that a policy exceeds, by the name of their alarm


class Rule(NamedTuple):
    """The measure to maximize, the limit on the KL per response, and the limits on the signs of collapse."""

    measure: str
    max_kl: float = math.inf
    signs: Mapping[str, float] = {}


class Choice(NamedTuple):
    """The iterations of the result, the best policy without a fault and the last eligible one, and all faults."""

    result: int
    best: int | None
    last_eligible: int | None
    faults: Mapping[int, Faults]


def choose(evaluations: Sequence[Evaluation], rule: Rule) -> Choice:
    """Choose the last eligible trained policy, unless the best one is trained and beats it by two standard errors.

    If no trained policy is eligible, the result is the last one. The best policy has no fault at all, so that the user
    can return to it if a sign was not intended.

    Args:
        evaluations: At least one, in the order of their iterations.
    """
    faults = {each["iteration"]: faults_of(each, rule) for each in evaluations}
    faultless = [each for each in evaluations if not faults[each["iteration"]]]
    eligible = [each for each in evaluations if each["iteration"] and not disqualifying(faults[each["iteration"]])]
    best = _best(faultless, rule.measure) if faultless else None
    result = (eligible or evaluations)[-1]
    if best is not None and best["iteration"] and difference(best, result, rule.measure).exceeds(LEAD_ERRORS):
        result = best
    last_eligible = eligible[-1]["iteration"] if eligible else None
    return Choice(result["iteration"], None if best is None else best["iteration"], last_eligible, faults)


def disqualifying(faults: Faults) -> Faults:
    """Return the faults that make a policy ineligible: all but the signs that may be intended."""
    return {name: text for name, text in faults.items() if name not in MAY_BE_INTENDED}


def exceeds_kl_limit(kl: float, length: float, max_kl: float) -> bool:
    return kl > max_kl and kl > MAX_KL_PER_TOKEN * length


def describe_kl(kl: float, length: float) -> str:
    return f"the KL from training is {kl:.1f} nats per response and {kl / max(1.0, length):.2f} per token"


def faults_of(evaluation: Evaluation, rule: Rule) -> Faults:
    """Describe the limits that a policy exceeds. They do not depend on any other evaluation."""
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
