"""Decide whether the result of an RL run is trained and usable. docs/reference/runs.md states the rule in words."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

from rlhf_cli.common.notices import DIVERGED
from rlhf_cli.common.stats.means import CLEAR_ERRORS, FEWEST_CLEAR, Mean
from rlhf_cli.options.schema import RlConfig
from rlhf_cli.training.rl.alarms import NUM_PROMPTS, REWARD, REWARD_ERROR
from rlhf_cli.training.rl.evaluation.outcome import BEST, Outcome, saved_best, turning_off
from rlhf_cli.training.rl.evaluation.record import count_prompts, describe, evaluation_at, paired_gain
from rlhf_cli.training.rl.evaluation.selection import Faults, Rule, disqualifying, faults_of
from rlhf_cli.training.rl.evaluation.signs import exceeded_signs, sign_limits
from rlhf_cli.training.rl.evaluation.summary import describe_kept
from rlhf_cli.training.rl.learning_signal import ENOUGH_RESPONSES
from rlhf_cli.training.rl.state import RlState
from rlhf_cli.training.run.advice import length_in_iterations, lower_rate
from rlhf_cli.training.run.movement import find_divergence

LEAST_DIVERGENCE = 0.2  # nats per token from a teacher, so that a spike must reach one nat


def find_failure(
    config: RlConfig, state: RlState, outcome: Outcome, losses: Sequence[float] = (), requested: RlConfig | None = None
) -> str | None:
    """Return why a finished run fails with its result, and what to do; None if it succeeds.

    Args:
        losses: Of the iterations. They decide in a stage that optimizes no reward.
        requested: The config as the user gave it, if that differs.
    """
    if state.history.engine_fault:
        return f"the responses of iteration {state.iteration} are not the policy's, since {state.history.engine_fault}"
    plan = config.selection
    advice = f"Run it again in a new run_dir with {lower_rate(config.optim.lr)}"
    if plan is None:
        evidence = find_divergence(None, losses, LEAST_DIVERGENCE)
        return evidence and f"the policy has diverged: {evidence}. {advice}"
    advice += f", or {config.stronger_penalty}"
    if cause := _why_no_gradient(config, state):
        longer = length_in_iterations(config, requested or config).advice
        return f"it had nothing to learn from: {cause}. Check the reward on samples/, or train for longer {longer}"
    name, fall = _fall(state, outcome.iteration, plan.measure)
    if DIVERGED in state.history.raised and fall.mean > 0:
        return f"training has diverged, and {name} fell by {describe(fall)}. {advice}"
    if fall.is_clear:
        return f"model/ is worse than the initial policy: {name} fell by {describe(fall)}. {advice}"
    faults = _clear_faults(config, state, outcome.iteration)
    if disqualifying(faults):
        problem = f"model/ is ineligible: {', and '.join(faults.values())}"
    elif faults:
        problem = f"model/ may have collapsed: {', and '.join(faults.values())}"
    elif state.history.halted and state.history.best_step is not None and not outcome.is_kept:
        problem = "an alarm stopped the run, and model/ is the policy that raised it"
    else:
        return None
    sentences = [f"{problem}."]
    if (best := saved_best(config, state, outcome)) is not None:
        sentences.append(describe_kept(config, state, BEST, best))
    sentences.append(advice)
    if faults:
        sentences[-1] += f". If these responses are as intended, set {turning_off(config.stage, faults)} in later runs"
    return " ".join(sentences)


def _clear_faults(config: RlConfig, state: RlState, iteration: int) -> Faults:
    """Return the limits that a policy exceeds under a learned reward, by more than chance explains.

    Its signs are those on held-out prompts if there are enough, and else those in training. For a sign in both
    places, chance is that on their prompts together. Its KL counts only in a run that chooses its result.
    """
    plan = config.selection
    if plan is None or config.alarms is None or not config.has_learned_reward:
        return {}
    evaluation = evaluation_at(state.history.evaluations, iteration)
    rises = evaluation.get("signs", {}) if evaluation else {}
    count: float = count_prompts(evaluation) if evaluation else 0
    in_training = state.history.watched[-1] if iteration == state.iteration and state.history.watched else {}
    together = count + in_training.get(NUM_PROMPTS, 0)
    if count < FEWEST_CLEAR and in_training:
        rises = in_training
        count = rises.get(NUM_PROMPTS, 0)
    faults = exceeded_signs(rises, _beyond_chance(sign_limits(config.alarms), count))
    if evaluation is not None:
        limits = _beyond_chance(sign_limits(config.alarms), together)
        confirmed = {name: limits[name] for name in exceeded_signs(in_training, limits)}
        faults |= faults_of(evaluation, Rule("", config.max_kl if plan.chooses else math.inf, confirmed))
    return faults


def _beyond_chance(limits: Mapping[str, float], num_prompts: float) -> dict[str, float]:
    """The difference of two fractions on N prompts has a standard error of at most √(1 / 2N)."""
    chance = CLEAR_ERRORS / math.sqrt(2 * num_prompts) if num_prompts else math.inf
    return {name: max(limit, chance) for name, limit in limits.items()}


def _why_no_gradient(config: RlConfig, state: RlState) -> str | None:
    if state.episodes < ENOUGH_RESPONSES:
        return None
    if state.steps == 0:
        return f"none of its {state.episodes:,} responses was trained on"
    if "equal_rewards" in state.history.symptoms and not config.has_other_signal and config.ptx is None:
        return f"all of its {state.episodes:,} responses had the same reward as those that they were compared with"
    return None


def _fall(state: RlState, iteration: int, measure: str | None) -> tuple[str, Mean]:
    """Return the reward that a policy has lost: on held-out prompts if there are enough, and else in training."""
    gain = paired_gain(state.history.evaluations, iteration, measure)
    if gain is not None and gain.num_values >= FEWEST_CLEAR:
        return f"eval_{measure}", gain._replace(mean=-gain.mean)
    ends = [line for line in (*state.history.watched[:1], *state.history.watched[-1:]) if REWARD_ERROR in line]
    if iteration != state.iteration or len(ends) < 2:
        return "", Mean(0.0, None, 0)
    first, last = ends
    error = math.hypot(first[REWARD_ERROR], last[REWARD_ERROR])
    count = min(first.get(NUM_PROMPTS, 0), last.get(NUM_PROMPTS, 0))
    return "the training reward", Mean(first[REWARD] - last[REWARD], error, int(count))
