"""Raise a run's alarms, decide when to evaluate, and keep the weights of the policies that may become its result."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from rlhf_cli.common.notices import DIVERGED, notify
from rlhf_cli.data.sample import Sample
from rlhf_cli.options.schema import RlConfig
from rlhf_cli.reward.shaping import Response
from rlhf_cli.training.rl.alarms import (
    KL,
    KL_ERROR,
    NUM_PROMPTS,
    excessive_kl,
    find_alarms,
    find_select_by_alarm,
    lost_separators,
    may_be_intended,
    recent_means,
    rising_signs,
    watched_in_evaluations,
)
from rlhf_cli.training.rl.evaluation.outcome import choice_of
from rlhf_cli.training.rl.evaluation.record import count_prompts
from rlhf_cli.training.rl.evaluation.selection import Rule, disqualifying, faults_of, has_enough_scores
from rlhf_cli.training.rl.evaluation.signs import SIGNS, baseline_of, count_signs, sign_limits
from rlhf_cli.training.rl.state import RlState

# An evaluation is due when the root of the KL has grown by both of these: at 0.5, 2, 4, 8, 12, 18, 24 and 31 nats. A
# gain is about linear in that root, so none of the policies in between is much better than the evaluated ones.
ROOT_KL_STEP = 0.7
ROOT_KL_FACTOR = 1.12
MAX_WATCHED = 128  # responses of an iteration whose signs are counted

log = logging.getLogger(__name__)


class Monitor:
    """Follows the iterations and evaluations of a run in its state. It decides alike on all ranks."""

    def __init__(self, config: RlConfig, state: RlState):
        self.config = config
        self.state = state

    def watch(self, metrics: dict[str, float], samples: Sequence[Sample] = ()) -> None:
        """Keep the metrics that alarms monitor, for the first iteration and a window of the latest ones.

        Args:
            samples: The responses on which the metrics of text were measured.
        """
        config = self.config
        state = self.state
        assert config.alarms is not None
        first, *latest = [*state.watched, metrics]
        state.watched = [first, *latest[-config.alarms.window :]]
        if not samples:
            return
        counted = samples[:: math.ceil(len(samples) / MAX_WATCHED)]
        responses = [Response.of(sample) for sample in counted]
        state.training_baseline = state.training_baseline or baseline_of(responses)
        metrics |= count_signs(responses, state.training_baseline).rises
        metrics[NUM_PROMPTS] = len({sample.group for sample in counted})

    def check_iteration(self, line: dict[str, Any], warnings: Mapping[str, str]) -> None:
        """Add the alarms of a finished iteration to its metrics, and ask for an evaluation if the policy has moved.

        Args:
            warnings: The messages of the algorithm's own alarms, by name. They never stop the run.
        """
        config = self.config
        state = self.state
        if config.alarms is not None:
            symptoms = excessive_kl(state.watched, config.alarms) | lost_separators(state.watched, config.alarms)
            if state.training_baseline is not None:
                num_prompts = state.watched[-1][NUM_PROMPTS]
                rises = recent_means(state.watched)
                symptoms |= rising_signs(rises, state.training_baseline, num_prompts, config.alarms)
            alarms = self._alarms_for(symptoms, state.watched)
            kl = state.watched[-1].get(KL, 0.0) - state.watched[-1].get(KL_ERROR, 0.0)
            root = math.sqrt(state.evaluated_kl)
            has_moved = kl > max(root + ROOT_KL_STEP, root * ROOT_KL_FACTOR) ** 2
            if config.evaluates_on_change and (has_moved or alarms.keys() - set(state.raised)):
                state.needs_evaluation = True
                state.evaluated_kl = max(state.evaluated_kl, kl)
            self._raise(alarms, line, may_stop=True)
        self._raise(warnings, line)

    def is_due(self, num_prompts: int) -> bool:
        """Whether the current policy is still to be evaluated, on this many prompts."""
        state = self.state
        return (self.is_last or self.is_scheduled(num_prompts)) and state.evaluated != state.iteration

    @property
    def is_last(self) -> bool:
        """Whether no iteration follows."""
        state = self.state
        return state.iteration >= self.config.iterations.num_iterations or state.halted or bool(state.engine_fault)

    def is_scheduled(self, num_prompts: int) -> bool:
        """Whether a run that continues evaluates the current policy. The answer is the same after that evaluation."""
        state = self.state
        every = self.config.eval_interval(num_prompts)
        has_changed = state.needs_evaluation or state.evaluated_on_change == state.iteration
        return has_changed or state.iteration == 0 or (every > 0 and state.iteration % every == 0)

    def check_evaluation(self, metrics: dict[str, float], save_weights: Callable[[int | None], None]) -> None:
        """Add the alarms of an evaluation to its metrics, and keep its policy if that may become the result.

        Args:
            save_weights: Saves the current weights, and deletes older ones but those of the given iteration.
        """
        config = self.config
        state = self.state
        state.evaluated = state.iteration
        if state.needs_evaluation:
            state.evaluated_on_change = state.iteration
        state.needs_evaluation = False
        state.last_eval = metrics
        state.first_eval = state.first_eval or metrics
        plan = config.selection
        if config.alarms is None or plan is None or not state.evaluations:
            return
        newest = state.evaluations[-1]
        symptoms = dict(faults_of(newest, Rule("", config.max_kl, sign_limits(config.alarms))))
        if state.eval_baseline is not None:
            symptoms |= rising_signs(newest["signs"], state.eval_baseline, count_prompts(newest), config.alarms)
        alarms = self._alarms_for(symptoms, watched_in_evaluations(state.evaluations))
        penalty = config.stronger_penalty
        alarms |= find_select_by_alarm(state.evaluations, config.eval.select_by, config.alarms, config.stage, penalty)
        self._raise(alarms, metrics, may_stop=True)
        is_comparable = plan.measure is not None and has_enough_scores(newest, state.evaluations, plan.measure)
        if is_comparable and plan.keeps_best and not state.halted:
            self._keep(plan.chooses, save_weights)

    def _alarms_for(self, symptoms: dict[str, str], watched: Sequence[Mapping[str, float]]) -> dict[str, str]:
        """Return the alarms for these symptoms. An ambiguous sign is only logged."""
        config = self.config
        assert config.alarms is not None
        for name, symptom in symptoms.items():
            if name in SIGNS and may_be_intended(name, config):
                log.info("%s; that is expected if the reward asks for it", symptom)
        return find_alarms(symptoms, watched, config)

    def _keep(self, keeps_last_eligible: bool, save_weights: Callable[[int | None], None]) -> None:
        """Save the weights of an eligible policy if it is the best so far, or if a later one may be ineligible."""
        state = self.state
        choice = choice_of(self.config, state)
        # An upgrade or a new floor may have changed their order.
        if choice.best is not None and choice.best == state.sound_step != state.best_step:
            state.best_step = state.sound_step
            state.best_eval = state.sound_eval
            state.best_probe = state.sound_probe
        is_best = choice.best == state.iteration
        if disqualifying(choice.faults[state.iteration]) or not (is_best or keeps_last_eligible):
            return
        save_weights(None if is_best else state.best_step)
        state.sound_step = state.iteration if keeps_last_eligible else None
        state.sound_eval = state.last_eval
        if is_best:
            state.best_step = state.iteration
            state.best_eval = state.last_eval

    def _raise(self, alarms: Mapping[str, str], line: dict[str, Any], may_stop: bool = False) -> None:
        """Add alarms to a line of metrics, and report them. A divergence is reported without its symptoms.

        Args:
            may_stop: End the run if alarms.action=stop.
        """
        state = self.state
        for name, message in alarms.items():
            line[f"alarm/{name}"] = 1.0
            is_explained = DIVERGED in state.raised and (may_stop or name == "critic")
            if not is_explained:
                notify(name, message, step=state.iteration)
            state.raised += [] if name in state.raised else [name]
        if alarms and may_stop and self.config.alarms is not None and self.config.alarms.action == "stop":
            state.halted = True
