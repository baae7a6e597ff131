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
        self.history = state.history

    def watch(self, metrics: dict[str, float], samples: Sequence[Sample] = ()) -> None:
        """Keep the metrics that alarms monitor, for the first iteration and a window of the latest ones.

        Args:
            samples: The responses on which the metrics of text were measured.
        """
        config = self.config
        history = self.history
        assert config.alarms is not None
        first, *latest = [*history.watched, metrics]
        history.watched = [first, *latest[-config.alarms.window :]]
        if not samples:
            return
        counted = samples[:: math.ceil(len(samples) / MAX_WATCHED)]
        responses = [Response.of(sample) for sample in counted]
        history.training_baseline = history.training_baseline or baseline_of(responses)
        metrics |= count_signs(responses, history.training_baseline).rises
        metrics[NUM_PROMPTS] = len({sample.group for sample in counted})

    def check_iteration(self, line: dict[str, Any], warnings: Mapping[str, str]) -> None:
        """Add the alarms of a finished iteration to its metrics, and ask for an evaluation if the policy has moved.

        Args:
            warnings: The messages of the algorithm's own alarms, by name. They never stop the run.
        """
        config = self.config
        history = self.history
        if config.alarms is not None:
            symptoms = excessive_kl(history.watched, config.alarms) | lost_separators(history.watched, config.alarms)
            if history.training_baseline is not None:
                num_prompts = history.watched[-1][NUM_PROMPTS]
                rises = recent_means(history.watched)
                symptoms |= rising_signs(rises, history.training_baseline, num_prompts, config.alarms)
            alarms = self._alarms_for(symptoms, history.watched)
            kl = history.watched[-1].get(KL, 0.0) - history.watched[-1].get(KL_ERROR, 0.0)
            root = math.sqrt(history.evaluated_kl)
            has_moved = kl > max(root + ROOT_KL_STEP, root * ROOT_KL_FACTOR) ** 2
            if config.evaluates_on_change and (has_moved or alarms.keys() - set(history.raised)):
                history.needs_evaluation = True
                history.evaluated_kl = max(history.evaluated_kl, kl)
            self._raise(alarms, line, may_stop=True)
        self._raise(warnings, line)

    def is_due(self, num_prompts: int) -> bool:
        """Whether the current policy is still to be evaluated, on this many prompts."""
        history = self.history
        return (self.is_last or self.is_scheduled(num_prompts)) and history.evaluated != self.state.iteration

    @property
    def is_last(self) -> bool:
        """Whether no iteration follows."""
        has_ended = self.history.halted or bool(self.history.engine_fault)
        return has_ended or self.state.iteration >= self.config.iterations.num_iterations

    def is_scheduled(self, num_prompts: int) -> bool:
        """Whether a run that continues evaluates the current policy. The answer is the same after that evaluation."""
        state = self.state
        every = self.config.eval_interval(num_prompts)
        has_changed = self.history.needs_evaluation or self.history.evaluated_on_change == state.iteration
        return has_changed or state.iteration == 0 or (every > 0 and state.iteration % every == 0)

    def check_evaluation(self, metrics: dict[str, float], save_weights: Callable[[int | None], None]) -> None:
        """Add the alarms of an evaluation to its metrics, and keep its policy if that may become the result.

        Args:
            save_weights: Saves the current weights, and deletes older ones but those of the given iteration.
        """
        config = self.config
        history = self.history
        history.evaluated = self.state.iteration
        if history.needs_evaluation:
            history.evaluated_on_change = self.state.iteration
        history.needs_evaluation = False
        history.last_eval = metrics
        history.first_eval = history.first_eval or metrics
        plan = config.selection
        if config.alarms is None or plan is None or not history.evaluations:
            return
        newest = history.evaluations[-1]
        symptoms = dict(faults_of(newest, Rule("", config.max_kl, sign_limits(config.alarms))))
        if history.eval_baseline is not None:
            symptoms |= rising_signs(newest["signs"], history.eval_baseline, count_prompts(newest), config.alarms)
        alarms = self._alarms_for(symptoms, watched_in_evaluations(history.evaluations))
        penalty = config.stronger_penalty
        alarms |= find_select_by_alarm(history.evaluations, config.eval.select_by, config.alarms, config.stage, penalty)
        self._raise(alarms, metrics, may_stop=True)
        is_comparable = plan.measure is not None and has_enough_scores(newest, history.evaluations, plan.measure)
        if is_comparable and plan.keeps_best and not history.halted:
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
        history = self.history
        choice = choice_of(self.config, state)
        # An upgrade or a new floor may have changed their order.
        if choice.best is not None and choice.best == history.eligible_step != history.best_step:
            history.best_step = history.eligible_step
            history.best_eval = history.eligible_eval
            history.best_probe = history.eligible_probe
        is_best = choice.best == state.iteration
        if disqualifying(choice.faults[state.iteration]) or not (is_best or keeps_last_eligible):
            return
        save_weights(None if is_best else history.best_step)
        history.eligible_step = state.iteration if keeps_last_eligible else None
        history.eligible_eval = history.last_eval
        if is_best:
            history.best_step = state.iteration
            history.best_eval = history.last_eval

    def _raise(self, alarms: Mapping[str, str], line: dict[str, Any], may_stop: bool = False) -> None:
        """Add alarms to a line of metrics, and report them. A divergence is reported without its symptoms.

        Args:
            may_stop: End the run if alarms.action=stop.
        """
        history = self.history
        for name, message in alarms.items():
            line[f"alarm/{name}"] = 1.0
            is_explained = DIVERGED in history.raised and (may_stop or name == "critic")
            if not is_explained:
                notify(name, message, step=self.state.iteration)
            history.raised += [] if name in history.raised else [name]
        if alarms and may_stop and self.config.alarms is not None and self.config.alarms.action == "stop":
            history.halted = True
