"""Raise a run's alarms, decide when to evaluate, and keep the weights of the policies that may become its result."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from rlhf_cli.notices import COLLAPSE, DIVERGED, notify
from rlhf_cli.reward.shaping import Scores
from rlhf_cli.rl.alarms import (
    DISTINCT_2,
    KL,
    KL_ERROR,
    LENGTH,
    SHORT_RESPONSE,
    VERIFIABLE,
    find_alarms,
    find_gain_alarm,
    find_select_by_alarm,
    is_verifiable,
    watched_in_evaluations,
)
from rlhf_cli.rl.evaluation.gain_limit import GAIN_ALARM
from rlhf_cli.rl.evaluation.outcome import excess_of, heeds_alarms
from rlhf_cli.rl.evaluation.selection import evaluation_at, is_above, num_scored
from rlhf_cli.rl.metrics import matched_distinct_2
from rlhf_cli.rl.state import RlState
from rlhf_cli.rollout.sample import Sample
from rlhf_cli.schema import RlConfig
from rlhf_cli.schema.reward import source_names

# An evaluation is due when the root of the KL has grown by both of these: at 0.5, 2, 4, 8, 12, 18, 24 and 31 nats. A
# gain is about linear in that root, so none of the policies in between is much better than the evaluated ones.
ROOT_KL_STEP = 0.7
ROOT_KL_FACTOR = 1.12


class Monitor:
    """Follows the iterations and evaluations of a run in its state. It decides alike on all ranks."""

    def __init__(self, config: RlConfig, state: RlState):
        self.config = config
        self.state = state

    def watch(self, metrics: dict[str, float], samples: Sequence[Sample] = (), scores: Scores | None = None) -> None:
        """Keep the metrics that alarms monitor, for the first iteration and a window of the latest ones.

        Args:
            samples, scores: The responses on which the metrics of text were measured, and the iteration's scores.
        """
        config = self.config
        assert config.alarms is not None
        first, *latest = [*self.state.watched, metrics]
        self.state.watched = [first, *latest[-config.alarms.window :]]
        if scores is not None and config.defaults_of is None:
            metrics[DISTINCT_2] = matched_distinct_2(samples, first[LENGTH])
            by_source = {name: values.tolist() for name, values in scores.by_source.items()}
            first.setdefault(VERIFIABLE, float(is_verifiable(config, by_source, metrics[LENGTH])))

    def check_iteration(self, line: dict[str, Any], warnings: Mapping[str, str]) -> None:
        """Add the alarms of a finished iteration to its metrics, and ask for an evaluation if the policy has moved.

        Args:
            warnings: The messages of the algorithm's own alarms, by name. They never stop the run.
        """
        config = self.config
        state = self.state
        if config.alarms is not None:
            penalizes_learned = config.has_learned_reward and not config.models.only_monitors_kl
            is_verified = bool(state.watched[0].get(VERIFIABLE))
            alarms = find_alarms(state.watched, config.alarms, config.stage, is_verified, penalizes_learned)
            kl = state.watched[-1].get(KL, 0.0) - state.watched[-1].get(KL_ERROR, 0.0)
            root = math.sqrt(state.evaluated_kl)
            has_moved = kl > max(root + ROOT_KL_STEP, root * ROOT_KL_FACTOR) ** 2
            is_open = config.evaluates_on_change and GAIN_ALARM not in state.raised  # later policies cannot be chosen
            if is_open and (has_moved or alarms.keys() - set(state.raised)):
                state.needs_evaluation = True
                state.evaluated_kl = max(state.evaluated_kl, kl)
            self._raise(alarms, line, may_stop=True)
        self._raise(warnings, line)

    def is_due(self, num_prompts: int) -> bool:
        """Whether the current policy is still to be evaluated, on this many prompts."""
        state = self.state
        every = self.config.eval_interval(num_prompts)
        is_last = state.iteration >= self.config.iterations.num_iterations or state.halted
        is_scheduled = is_last or state.iteration == 0 or (every > 0 and state.iteration % every == 0)
        return (is_scheduled or state.needs_evaluation) and state.evaluated != state.iteration

    def check_evaluation(self, metrics: dict[str, float], save_weights: Callable[[int | None], bool]) -> None:
        """Add the alarms of an evaluation to its metrics, and keep its policy if that may become the result.

        Args:
            save_weights: Saves the current weights, deletes older ones but those of the given iteration, and returns
                whether it succeeded.
        """
        config = self.config
        state = self.state
        was_collapsed = state.evaluated in state.collapsed_steps
        state.evaluated = state.iteration
        state.needs_evaluation = False
        state.last_eval = metrics
        state.first_eval = state.first_eval or metrics
        plan = config.selection
        if config.alarms is None or plan is None:
            return
        values = (state.unedited or state.evaluations[0])["values"] if state.evaluations else {}
        by_source = {name: values.get(f"reward/{name}", []) for name in source_names(config.reward.sources)}
        is_verified = is_verifiable(config, by_source, state.first_eval.get("eval_length", 0.0))
        watched = watched_in_evaluations(state.first_eval, metrics, state.evaluations)
        alarms = find_alarms(watched, config.alarms, config.stage, is_verified, was_collapsed=was_collapsed)
        alarms |= find_select_by_alarm(state.evaluations, config.eval.select_by, config.alarms, config.stage)
        self._raise(alarms, metrics, may_stop=True)
        excess = excess_of(config, state)
        is_binding = plan.rule != "last"
        # A source that is not trained on knows better than these symptoms, and so does a verifier of short answers.
        is_short = metrics.get("eval_length", 0.0) < SHORT_RESPONSE and "blank_rise" not in alarms
        is_trusted = config.eval.select_by or (is_short and is_verified)
        is_guarded = config.defaults_of is None and not is_trusted
        may_be_learned = config.has_learned_reward or any(s.type == "http" and s.weight for s in config.reward.sources)
        excused = set() if may_be_learned else {"length_drop"}  # a program may ask for short responses
        if is_guarded and alarms.keys() & (set(COLLAPSE) - excused):
            state.collapsed_steps.append(state.iteration)
        elif excess is None or not is_binding or state.iteration <= excess.last_candidate:
            is_passed_over = bool(alarms and heeds_alarms(config) and state.best_step)
            if plan.measure is not None and plan.keeps_best and not state.halted and not is_passed_over:
                self._keep(plan.measure, is_guarded and is_binding, save_weights)
        # Last, since under the rule of release 0.5.0 the evaluation that raises it may still be the best one.
        self._raise(find_gain_alarm(excess, config.gain_limit, config.stage), metrics, may_stop=is_binding)

    def _keep(self, measure: str, keeps_sound: bool, save_weights: Callable[[int | None], bool]) -> None:
        """Save the weights of a sound policy if it is the best so far, or if the last sound one is to be kept."""
        state = self.state
        newest = evaluation_at(state.evaluations, state.iteration)
        best = evaluation_at(state.evaluations, state.best_step)
        if newest is None or not num_scored(newest, measure):
            return
        is_best = best is None or is_above(newest, best, measure)
        is_saved = (is_best or keeps_sound) and save_weights(None if is_best else state.best_step)
        if is_saved:
            state.sound_step = state.iteration if keeps_sound else None
        if is_best and is_saved:
            state.best_eval = state.last_eval
            state.best_step = state.iteration
        elif is_best:
            state.lost_steps.append(state.iteration)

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
