"""Apply the rule of selection.py to a run, with its options and its kept weights, and explain the result."""

from __future__ import annotations

from typing import Any, NamedTuple

from rlhf_cli.common.notices import COLLAPSE, DIVERGED
from rlhf_cli.options.schema import RlConfig
from rlhf_cli.options.schema.stages.rl import HOLD_OUT, SelectionPlan
from rlhf_cli.training.rl.evaluation.record import describe, difference, evaluation_at, mean_in, num_scored, paired_gain
from rlhf_cli.training.rl.evaluation.selection import (
    KL_ALARM,
    Choice,
    Faults,
    Rule,
    choose,
    disqualifying,
    has_enough_scores,
)
from rlhf_cli.training.rl.evaluation.signs import MAY_BE_INTENDED, sign_limits
from rlhf_cli.training.rl.state import RlState

BEST = "best_policy"  # beside model/
RECOVERED_ERRORS = 2.0  # standard errors of the gain that outweighs an earlier divergence
COMPARED_WITH_START = (
    "eval_reward",
    "eval_accuracy",
    "eval_kl",
    "eval_kl_per_token",
    "eval_divergence",
    "eval_tax_loss",
)


class Outcome(NamedTuple):
    """The policy that becomes model/.

    Attributes:
        iteration: After which it was evaluated.
        is_kept: Its weights were kept at its evaluation. Otherwise it is the last policy, or its moving average.
        reason: Which policy it is and why. It goes into the model card, so it has no path.
        advice: For the terminal only.
        faults: The limits that the last policy exceeds.
        is_routine: It is the last policy, and `reason` has no caveat about it.
    """

    iteration: int
    is_kept: bool = False
    reason: str = ""
    advice: str = ""
    faults: Faults = {}
    is_routine: bool = False


def choice_of(config: RlConfig, state: RlState) -> Choice:
    """Choose among the current policy, which has just been evaluated, and those whose weights are kept."""
    plan = config.selection
    assert plan is not None
    assert plan.measure is not None
    assert config.alarms is not None
    signs = sign_limits(config.alarms) if config.has_learned_reward else {}
    steps = {state.history.best_step, state.history.eligible_step, state.iteration}
    candidates = [evaluation for evaluation in state.history.evaluations if evaluation["iteration"] in steps]
    return choose(candidates, Rule(plan.measure, config.max_kl, signs))


def choose_outcome(config: RlConfig, state: RlState) -> Outcome:
    """Decide which policy a finished run delivers."""
    plan = config.selection
    if plan is None:
        return Outcome(state.iteration)
    last = f"the last policy, from iteration {state.iteration}"
    is_average = config.models.ema_decay is not None
    if is_average:
        last = f"the moving average (ppo.ema, not evaluated) that ends at {last}"
    if not state.history.evaluations:
        advice = f"To compare it with earlier policies and keep the best, {HOLD_OUT}."
        return Outcome(state.iteration, False, f"{last}. No prompts were held out.", advice if plan.measure else "")
    if plan.measure is None or evaluation_at(state.history.evaluations, state.iteration) is None:
        return Outcome(state.iteration, False, f"{last}. It has no held-out reward to compare.")
    choice = choice_of(config, state)
    faults = choice.faults[state.iteration]
    if kept := _policy_before_alarm(state, faults):
        why = f"an alarm stopped the run, and it had the highest eval_{plan.measure} of the kept trained policies"
        advice = f"To train on after an alarm, set {config.stage}.alarms.action=warn."
        return Outcome(kept, True, _because(state, kept, why), advice, faults)
    if not plan.chooses:
        reason = f"{last}, as {config.stage}.result=last requests."
        return Outcome(state.iteration, False, reason, faults=faults, is_routine=not (is_average or faults))
    if choice.result == state.iteration:
        caveat = _why_last(state, plan.measure, faults)
        return Outcome(state.iteration, False, f"{last}.{caveat}", faults=faults, is_routine=not (is_average or caveat))
    reason = _because(state, choice.result, _why_earlier(state, plan.measure, choice))
    if own_faults := choice.faults[choice.result]:
        reason += f" In this one, {', and '.join(own_faults.values())}."
    advice = "" if _has_diverged(state, plan.measure) else _advice(config.stage, faults)
    return Outcome(choice.result, True, reason, advice, faults)


def _policy_before_alarm(state: RlState, faults: Faults) -> int | None:
    """Return the trained policy to which a stopped run returns. A sign that may be intended is no reason to return."""
    may_be_intended = not MAY_BE_INTENDED.isdisjoint(state.history.raised) and not disqualifying(faults)
    if not state.history.halted or state.history.best_step is None or may_be_intended:
        return None
    return state.history.best_step or state.history.eligible_step or None


def saved_best(config: RlConfig, state: RlState, outcome: Outcome) -> int | None:
    """Return the iteration of best_policy/; None if the run saves none."""
    plan = config.selection
    is_saved = plan is not None and (plan.saves_best or state.history.halted)
    best = state.history.best_step
    return best if is_saved and best not in (state.iteration, outcome.iteration) else None


def turning_off(stage: str, faults: Faults) -> str:
    """Return the overrides that lift the limits of these faults."""
    return " ".join(f"{stage}.alarms.{name}={'null' if name == KL_ALARM else 0}" for name in faults)


def _because(state: RlState, iteration: int, why: str) -> str:
    return f"the policy from iteration {iteration} of {state.iteration}, because {why}."


def _why_last(state: RlState, measure: str, faults: Faults) -> str:
    if disqualifying(faults):
        return f" No trained policy is eligible, so it is delivered although {', and '.join(faults.values())}."
    if faults:
        return f" It may have collapsed, since {', and '.join(faults.values())}."
    last = state.history.evaluations[-1]
    count = num_scored(last, measure)
    if not count:
        return f" None of its held-out responses has a score for eval_{measure}, so it could not be compared."
    if not has_enough_scores(last, state.history.evaluations, measure):
        return f" Only {count} of its {len(last['values'][measure])} held-out responses could be scored and compared."
    return ""


def _why_earlier(state: RlState, measure: str, choice: Choice) -> str:
    clauses = []
    faults = disqualifying(choice.faults[state.iteration])
    if choice.last_eligible is not None and choice.last_eligible != choice.result:
        by_iteration = {evaluation["iteration"]: evaluation for evaluation in state.history.evaluations}
        lead = difference(by_iteration[choice.result], by_iteration[choice.last_eligible], measure)
        rival = f"the last eligible policy (iteration {choice.last_eligible})" if faults else "the last policy"
        clauses.append(f"it beats {rival} by {describe(lead)} in eval_{measure}")
    if faults:
        clauses.append(f"the last policy is ineligible: {', and '.join(faults.values())}")
    return ", and ".join(clauses)


def _advice(stage: str, faults: Faults) -> str:
    if disqualifying(faults):
        options = turning_off(stage, faults)
        return f"If these responses are as intended, use that policy, and set {options} in later runs."
    return "The gain of model/ is optimistic, since the same prompts chose it."


def _has_diverged(state: RlState, measure: str | None) -> bool:
    """Whether training has diverged, and has not recovered to a clear gain since."""
    gain = paired_gain(state.history.evaluations, state.iteration, measure)
    return DIVERGED in state.history.raised and not (gain is not None and gain.exceeds(RECOVERED_ERRORS))


def selection_entry(
    config: RlConfig, state: RlState, outcome: Outcome, kept_policies: dict[str, int]
) -> dict[str, Any] | None:
    """The manifest's `selection`: which policy is the result, by which measure, and whether the run has collapsed."""
    if config.selection is None:
        return None
    has_diverged = _has_diverged(state, config.selection.measure)
    return {
        "iteration": outcome.iteration,
        "reason": outcome.reason,
        "routine": outcome.is_routine,
        "measure": config.selection.measure,
        "collapsed": has_diverged or any(name in COLLAPSE for name in outcome.faults),
        "kept_policies": kept_policies,
    }


def final_metrics(plan: SelectionPlan | None, state: RlState, outcome: Outcome) -> dict[str, float]:
    """The evaluation of the result, the first one's values as ..._before, and the totals of the run."""
    history = state.history
    metrics = dict(history.last_eval)
    if outcome.is_kept:
        metrics = dict(history.best_eval if outcome.iteration == history.best_step else history.eligible_eval)
    if outcome.is_kept or (plan is not None and plan.names_iteration and history.best_step is not None):
        metrics["best_iteration"] = float(outcome.iteration)
    for name in COMPARED_WITH_START:
        if name in metrics and name in history.first_eval and (name != "eval_kl" or history.first_eval[name]):
            metrics[f"{name}_before"] = history.first_eval[name]
    if plan is not None and plan.measure is not None:
        metrics |= _gain_metrics(state, outcome.iteration, plan.measure)
    return metrics | {
        "iterations": float(state.iteration),
        "optimizer_steps": float(state.steps),
        "episodes": float(state.episodes),
        "tokens": float(state.tokens),
        "seconds": round(state.seconds, 3),
    }


def _gain_metrics(state: RlState, iteration: int, measure: str) -> dict[str, float]:
    """Return the gain of the result with the two means behind it, and the last policy's gain if that is another."""
    metrics: dict[str, float] = {}
    for step, suffix in ((iteration, ""), (0, "_before")):
        evaluation = evaluation_at(state.history.evaluations, step)
        for name in dict.fromkeys(["reward", measure]):
            if evaluation is not None and num_scored(evaluation, name):  # `apply_floor` may have lowered them since
                metrics[f"eval_{name}{suffix}"] = mean_in(evaluation, name).mean
    if gain := paired_gain(state.history.evaluations, iteration, measure):
        metrics |= gain.metrics("eval_gain")
    last_gain = paired_gain(state.history.evaluations, state.iteration, measure)
    if last_gain and iteration != state.iteration:
        metrics |= last_gain.metrics("last_policy_gain")
    return metrics
