"""Decide whether the result of an RL run is trained and usable. docs/reference/runs.md states the rule in words."""

from __future__ import annotations

import math
from collections.abc import Sequence

from rlhf_cli.common.notices import DIVERGED
from rlhf_cli.common.stats.means import FEWEST_CLEAR, Mean
from rlhf_cli.options.schema import RlConfig
from rlhf_cli.training.rl.alarms import NUM_PROMPTS, REWARD, REWARD_ERROR
from rlhf_cli.training.rl.evaluation.outcome import Outcome
from rlhf_cli.training.rl.evaluation.record import describe, paired_gain
from rlhf_cli.training.rl.learning_signal import ENOUGH_RESPONSES
from rlhf_cli.training.rl.state import RlState
from rlhf_cli.training.run.advice import length_in_iterations, lower_rate
from rlhf_cli.training.run.movement import find_divergence

LEAST_DIVERGENCE = 0.2  # nats per token from a teacher, so that a spike must reach one nat


def find_failure(config: RlConfig, state: RlState, outcome: Outcome, losses: Sequence[float] = ()) -> str | None:
    """Return why a finished run fails with its result, and what to do; None if it succeeds.

    Args:
        losses: Of the iterations. They decide in a stage that optimizes no reward.
    """
    if state.engine_fault:
        return f"the responses of iteration {state.iteration} are not the policy's, since {state.engine_fault}"
    plan = config.selection
    advice = f"Run it again in a new run_dir with {lower_rate(config.optim.lr)}"
    if plan is None:
        evidence = find_divergence(None, losses, LEAST_DIVERGENCE)
        return evidence and f"the policy has diverged: {evidence}. {advice}"
    advice += f", or {config.stronger_penalty}"
    if outcome.iteration == 0 < state.iteration:
        return f"model/ is {outcome.reason} last_policy/ is the trained one. {advice}"
    if cause := _why_no_gradient(config, state):
        longer = length_in_iterations(config).advice
        return f"it had nothing to learn from: {cause}. Check the reward on samples/, or train for longer {longer}"
    name, fall = _fall(state, outcome.iteration, plan.measure)
    if DIVERGED in state.raised and outcome.iteration == state.iteration and fall.mean > 0:
        return f"training has diverged, and {name} fell by {describe(fall)}. {advice}"
    if fall.is_clear:
        return f"model/ is worse than the initial policy: {name} fell by {describe(fall)}. {advice}"
    return None


def _why_no_gradient(config: RlConfig, state: RlState) -> str | None:
    if state.episodes < ENOUGH_RESPONSES:
        return None
    if state.steps == 0:
        return f"none of its {state.episodes:,} responses was trained on"
    if "equal_rewards" in state.symptoms and not config.has_other_signal and config.ptx is None:
        return f"all of its {state.episodes:,} responses had the same reward as those that they were compared with"
    return None


def _fall(state: RlState, iteration: int, measure: str | None) -> tuple[str, Mean]:
    """Return the reward that a policy has lost: on held-out prompts if there are enough, and else in training."""
    gain = paired_gain(state.evaluations, iteration, measure)
    if gain is not None and gain.num_values >= FEWEST_CLEAR:
        return f"eval_{measure}", gain._replace(mean=-gain.mean)
    ends = [line for line in (*state.watched[:1], *state.watched[-1:]) if REWARD_ERROR in line]
    if iteration != state.iteration or len(ends) < 2:
        return "", Mean(0.0, None, 0)
    first, last = ends
    error = math.hypot(first[REWARD_ERROR], last[REWARD_ERROR])
    count = min(first.get(NUM_PROMPTS, 0), last.get(NUM_PROMPTS, 0))
    return "the training reward", Mean(first[REWARD] - last[REWARD], error, int(count))
