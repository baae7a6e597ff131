"""Apply the rules of selection.py to a run: its best evaluation so far, its result, and the explanation."""

from __future__ import annotations

from typing import Any, NamedTuple

from rlhf_cli.notices import COLLAPSE, DIVERGED, notify
from rlhf_cli.rl.evaluation.gain_limit import GAIN_ALARM, LEVEL_KL, Excess, find_excess
from rlhf_cli.rl.evaluation.selection import (
    beats_last,
    describe,
    difference,
    evaluation_at,
    num_scored,
    paired_gain,
)
from rlhf_cli.rl.state import RlState
from rlhf_cli.schema import RlConfig
from rlhf_cli.schema.options import Unset
from rlhf_cli.schema.stages.rl import HOLD_OUT, SelectionPlan

WORSE_ERRORS = 2.0  # standard errors; a policy that has not changed is reported as worse in one of 40 runs
COMPARED_WITH_START = ("eval_reward", "eval_kl", "eval_kl_per_token", "eval_divergence", "eval_tax_loss")


class Outcome(NamedTuple):
    """The policy that becomes model/.

    Attributes:
        iteration: After which it was evaluated.
        is_best: It was chosen as the best evaluation, rather than kept as the last policy.
        reason: Which policy it is and why. It goes into the model card, so it has no path.
        advice: For the terminal only.
    """

    iteration: int
    is_best: bool = False
    reason: str = ""
    advice: str = ""


def excess_of(config: RlConfig, state: RlState) -> Excess | None:
    """The first evaluation at which a reward model has gained more than the run allows."""
    if config.alarms is None or config.alarms.kl_budget is None:
        return None
    evaluations = [state.unedited, *state.evaluations] if state.unedited else state.evaluations
    budget = config.alarms.kl_budget
    tolerance = LEVEL_KL if isinstance(budget, Unset) else 0.0
    # Between sparse evaluations, the policies near the limit are missed.
    is_sparse = not config.evaluates_on_change and config.train.eval_every != 1
    admits_nearest = is_sparse or not isinstance(budget, Unset)
    return find_excess(evaluations, config.limited_models, config.gain_limit, budget, tolerance, admits_nearest)


def heeds_alarms(config: RlConfig) -> bool:
    """Whether any alarm rules a policy out, as in RAFT up to release 0.5.0. Otherwise only a collapse does."""
    is_paired = config.selection is not None and config.selection.rule == "paired"
    return not is_paired and config.defaults_of is not None and config.eval.select_by is None


def choose_outcome(config: RlConfig, state: RlState) -> Outcome:
    """Decide between the last policy of a finished run and the best one that it has kept."""
    plan = config.selection
    if plan is None:
        return Outcome(state.iteration)
    last = f"the last policy, from iteration {state.iteration}"
    if config.models.ema_decay is not None:
        last = f"the moving average (ppo.ema, not evaluated) that ends at {last}"
    if not state.evaluations:
        advice = f"To compare it with earlier policies and keep the best, {HOLD_OUT}."
        return Outcome(state.iteration, False, f"{last}. No prompts were held out.", advice if plan.measure else "")
    if plan.rule == "last" and not state.halted:
        return Outcome(state.iteration, False, f"{last}, as {config.stage}.result=last requests.")
    none_kept = "No earlier policy with a held-out score was kept."
    if plan.measure is None:
        return Outcome(state.iteration, False, f"{last}. {none_kept}")
    lost_to_last = _lost_policy(state, state.iteration, plan.measure, num_errors=1.0)
    if state.best_step is None:
        last += ", although it has collapsed" if state.iteration in state.collapsed_steps else ""
        return Outcome(state.iteration, False, f"{last}. {lost_to_last or none_kept}")
    metric = f"eval_{plan.measure}"
    lost = _lost_policy(state, state.best_step, plan.measure, num_errors=0.0)
    highest = f"the highest {metric}" + (" of the saved policies" if lost else _among_scored(state, plan.measure))
    highest += " without a collapse" if state.collapsed_steps else ""
    if state.halted:
        return _best(state, f"It had {highest} before an alarm stopped the run", lost)
    if heeds_alarms(config) and set(state.raised) - {GAIN_ALARM}:
        highest += f" of those that raised no {'other ' if GAIN_ALARM in state.raised else ''}alarm"
    if state.iteration in state.collapsed_steps:
        alarms = [name for name in COLLAPSE if f"alarm/{name}" in state.last_eval]
        outcome = _best(state, f"It has {highest}. The last policy has collapsed ({', '.join(alarms)})", lost)
        if DIVERGED in state.raised:  # its reward has fallen, so its responses are not as intended
            return outcome
        options = " ".join(f"{config.stage}.alarms.{name}=0" for name in alarms)
        return outcome._replace(advice=f"If the responses of last_policy/ are as intended, use it, and set {options}.")
    excess = excess_of(config, state)
    if excess is not None and excess.last_candidate < state.iteration:
        option = f"{config.stage}.alarms.reward_gain"
        why = f"It has {highest} up to iteration {excess.last_candidate}. Later policies probably exploit the reward"
        why += f" model's errors: by iteration {excess.iteration}, {excess} ({option} = {config.gain_limit:g})"
        outcome = _best(state, why, lost)
        limits = option if excess.kl is None else f"{option} or {config.stage}.alarms.kl_budget"
        advice = f"Compare it with last_policy/. If that is better, use it, and raise {limits} in later runs."
        return outcome._replace(advice=advice)
    if plan.rule == "highest":
        return _best(state, f"It has {highest}", lost)
    best = evaluation_at(state.evaluations, state.best_step)
    assert best is not None
    rival = beats_last(state.evaluations, best, plan.measure)
    if rival is None:
        reason = f"No earlier policy beat the last one's {metric} by more than the standard error of their difference."
        if not num_scored(state.evaluations[-1], plan.measure):
            reason = f"None of its held-out responses has a score for {metric}, so it could not be compared."
        return Outcome(state.iteration, False, f"{last}. {lost_to_last or reason}")
    lead = difference(rival, state.evaluations[-1], plan.measure)
    who = "and" if rival is best else f"and iteration {rival['iteration']}"
    return _best(state, f"It has {highest}, {who} is above the last policy by {describe(lead)}", lost)


def selection_entry(config: RlConfig, state: RlState, outcome: Outcome) -> dict[str, Any] | None:
    """The manifest's `selection`: which policy is the result, by which measure, and whether the run has collapsed."""
    if config.selection is None:
        return None
    has_collapsed = state.iteration in state.collapsed_steps or DIVERGED in state.raised
    if config.defaults_of is not None and config.eval.select_by is None:  # such a run has no `collapsed_steps`
        has_collapsed |= any(f"alarm/{name}" in state.last_eval for name in COLLAPSE)
    return {
        "iteration": outcome.iteration,
        "reason": outcome.reason,
        "measure": config.selection.measure,
        "collapsed": has_collapsed,
    }


def _among_scored(state: RlState, measure: str) -> str:
    """A qualifier if some evaluation has so few scores that `is_above` may ignore its mean; otherwise ""."""
    counts = [count for evaluation in state.evaluations if (count := num_scored(evaluation, measure))]
    return " of the evaluations with enough scores" if counts and 2 * min(counts) < max(counts) else ""


def _lost_policy(state: RlState, iteration: int, measure: str, num_errors: float) -> str:
    """A sentence if an unsaved policy is above that of `iteration` by so many standard errors; otherwise ""."""
    result = evaluation_at(state.evaluations, iteration)
    if result is None:
        return ""
    lost = [evaluation for evaluation in state.evaluations if evaluation["iteration"] in state.lost_steps]
    leads = {evaluation["iteration"]: difference(evaluation, result, measure) for evaluation in lost}
    better = [step for step, lead in leads.items() if lead.exceeds(num_errors)]
    if not better:
        return ""
    step = max(better, key=lambda step: leads[step].mean)
    lead = f"eval_{measure} is higher by {describe(leads[step])} at iteration {step}"
    return f"A better policy could not be kept: {lead}, but saving its weights failed."


def _best(state: RlState, why: str, lost: str) -> Outcome:
    assert state.best_step is not None
    which = f"the policy from iteration {state.best_step}" if state.best_step else "the initial policy, iteration 0"
    bias = "The same prompts were used to choose it, so its held-out scores are optimistic."
    advice = "For an unbiased score, run `rlhf evaluate` on other prompts." if state.best_step else ""
    sentences = [f"{which} of {state.iteration}.", f"{why}.", lost, bias]
    return Outcome(state.best_step, True, " ".join(filter(None, sentences)), advice)


def check_worse_than_start(plan: SelectionPlan | None, state: RlState, outcome: Outcome, stage: str) -> None:
    """Warn if the result or else the last policy is clearly below the initial one."""
    if plan is None:
        return
    for iteration in (outcome.iteration, state.iteration):
        gain = paired_gain(state.evaluations, iteration, plan.measure)
        if gain is None or not (fall := gain._replace(mean=-gain.mean)).exceeds(WORSE_ERRORS):
            continue
        is_result = iteration == outcome.iteration
        who = f"the policy of iteration {iteration}, the result," if is_result else "the last policy"
        message = f"{who} is worse than the initial one: eval_{plan.measure} fell by {describe(fall)}"
        message += f". Lower optim.lr, raise {stage}.kl_coef or train for fewer iterations"
        if is_result and plan.rule == "last":
            message += f"; {stage}.result=best keeps the best policy"
        if is_result or DIVERGED not in state.raised:
            code = "worse_than_start" if is_result else "last_policy_worse_than_start"
            notify(code, message, step=iteration, defer=True)
        return


def final_metrics(plan: SelectionPlan | None, state: RlState, outcome: Outcome) -> dict[str, float]:
    """The evaluation of the result, the first one's values as ..._before, and the totals of the run."""
    metrics = dict(state.last_eval)
    if outcome.is_best:
        metrics = state.best_eval | {"best_iteration": float(outcome.iteration)}
    if "eval_loss" in metrics and state.initial_tax_loss is not None:
        metrics["alignment_tax"] = metrics["eval_loss"] - state.initial_tax_loss
    start = evaluation_at(state.evaluations, 0)
    for name in (*COMPARED_WITH_START, *([f"eval_{plan.measure}"] if plan and start else [])):
        if name in metrics and name in state.first_eval and (name != "eval_kl" or state.first_eval[name]):
            metrics[f"{name}_before"] = state.first_eval[name]
    for measure in start["tiers"].keys() & {"reward", "score"} if start else ():  # the result may have a lower floor
        name = f"eval_{measure}"
        gain = paired_gain(state.evaluations, outcome.iteration, measure)
        counts = {num_scored(e, measure) for e in state.evaluations if e["iteration"] in (0, outcome.iteration)}
        if f"{name}_before" in metrics and gain and counts == {gain.num_values}:
            metrics[f"{name}_before"] = min(state.first_eval[name], metrics[name] - gain.mean)
    return metrics | {
        "iterations": float(state.iteration),
        "optimizer_steps": float(state.steps),
        "episodes": float(state.episodes),
        "tokens": float(state.tokens),
        "seconds": round(state.seconds, 3),
    }
