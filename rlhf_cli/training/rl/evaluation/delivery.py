"""The end of an RL run: the policies to save, their entries in the manifest, and the closing lines."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence

import numpy as np
from torch import Tensor

from rlhf_cli.common.notices import fail_result
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.training.rl.evaluation.before_after import describe_length, describe_response
from rlhf_cli.training.rl.evaluation.outcome import BEST, choose_outcome, final_metrics, saved_best, selection_entry
from rlhf_cli.training.rl.evaluation.summary import describe_gain, describe_kept, describe_last_policy, why_not_best
from rlhf_cli.training.rl.evaluation.verdict import find_failure
from rlhf_cli.training.rl.models import CRITIC, Models
from rlhf_cli.training.rl.state import RlState
from rlhf_cli.training.run.model.writer import MODEL
from rlhf_cli.training.run.movement import check_movement, policy_movement

# Directories of further policies, beside model/.
LAST = "last_policy"
AVERAGED = "averaged_policy"
EARLIER_BEST = "earlier_best_policy"

Weights = Mapping[str, Tensor]


class Delivery:
    """The result of a run whose iterations are finished. All ranks create it.

    Attributes:
        metrics, selection: The manifest's entries of these names.
        kept_policies: The iterations of the earlier policies that are saved beside model/, by directory.
    """

    def __init__(self, models: Models, state: RlState):
        self.models = models
        self.config = models.config
        self.state = state
        self.history = state.history
        self.outcome = choose_outcome(self.config, state)
        self.metrics = final_metrics(self.config.selection, state, self.outcome)
        self.kept_policies = self._kept_policies()
        self.selection = selection_entry(self.config, state, self.outcome, self.kept_policies)

    @property
    def kept_step(self) -> int | None:
        """The iteration whose training metrics the manifest gets; None for the last one."""
        plan = self.config.selection
        if plan is None or not plan.chooses:
            return None
        return self.outcome.iteration

    def policies(self, load_weights: Callable[[int], Weights]) -> dict[str, Weights | None]:
        """Return the weights to save, by directory; see `Models.outputs`. All ranks call it."""
        state = self.state
        outcome = self.outcome
        average = self.models.average
        is_earlier = outcome.iteration != state.iteration
        is_averaged = self._is_average
        policies: dict[str, Weights | None] = {LAST if is_earlier or is_averaged else MODEL: None}
        if average is not None:
            policies[MODEL if is_averaged else AVERAGED] = average.weights()
        if is_earlier:
            policies[MODEL] = load_weights(outcome.iteration)
        return policies | {name: load_weights(iteration) for name, iteration in self.kept_policies.items()}

    def _kept_policies(self) -> dict[str, int]:
        kept = {BEST: saved_best(self.config, self.state, self.outcome), EARLIER_BEST: self.history.earlier_best_step}
        return {name: iteration for name, iteration in kept.items() if iteration is not None}

    def check(self, measure_probe: Callable[[], list[float]], advice: str) -> None:
        """Fail the run if its result is unusable, and warn if it is close to the initial policy. All ranks call it.

        Args:
            advice: What to change if the policy has hardly moved.
        """
        state = self.state
        history = self.history
        iteration = self.outcome.iteration
        run = self.models.run
        losses = [line["loss"] for line in read_metrics(run.run_dir) if "loss" in line] if run.ranks.is_main else []
        if failure := find_failure(self.config, state, self.outcome, losses, run.requested):
            fail_result(failure)
        if not history.probe:
            return
        probe = measure_probe() if iteration == state.iteration else self._kept_probe()
        if not probe:
            return
        if iteration != state.iteration:
            advice = f"It is from iteration {iteration} of {state.iteration}; compare it with {LAST}/"
        elif "equal_rewards" in history.symptoms:
            advice = "Its rewards were all equal, so more training will not help; see the alarm equal_rewards"
        movement = policy_movement(np.array(history.first_probe), np.array(probe), len(history.probe))
        check_movement(run, iteration, movement, advice)

    def _kept_probe(self) -> list[float]:
        history = self.history
        return history.best_probe if self.outcome.iteration == history.best_step else history.eligible_probe

    def show(self, directories: Collection[str], findings: Sequence[str]) -> None:
        """Print the closing lines. Only rank 0 calls it."""
        run = self.models.run
        state = self.state
        outcome = self.outcome
        plan = self.config.selection
        shows_last = plan is not None and outcome.iteration != state.iteration and LAST in directories
        reason = outcome.reason or f"the policy from iteration {state.iteration}."
        advice = "" if outcome.is_kept or shows_last else outcome.advice
        result = describe_gain(self.config, state, outcome, self.metrics)
        result += [f"{run.run_dir / MODEL} is {reason} {advice}".rstrip(), *self._before_and_after()]
        if plan is not None and shows_last:
            last = describe_last_policy(state, outcome, plan.measure, run.run_dir / LAST)
            result.append(f"{last}\n{outcome.advice}")
        if BEST in directories and self.history.best_step is not None:
            best = describe_kept(self.config, state, BEST, self.history.best_step)
            result.append(f"{best} {why_not_best(self.config, state, outcome)}".rstrip())
        run.show_closing_lines(result, [*self._describe(directories), *findings])

    @property
    def _is_average(self) -> bool:
        """Whether model/ is the moving average, of which there are no responses."""
        return self.models.average is not None and not self.outcome.is_kept

    def _before_and_after(self) -> list[str]:
        """Return the closing lines that compare the responses of the result with those of the initial policy."""
        run = self.models.run
        assert run.display is not None
        whose = f"{LAST}/ (not the average)" if self._is_average else f"{MODEL}/"
        length = describe_length(self.state, self.metrics, whose)
        if not length or "eval_length" not in self.metrics:
            return length
        return [*length, *describe_response(run.run_dir, self.outcome.iteration, run.display.width)]

    def _describe(self, directories: Collection[str]) -> list[str]:
        """Return the closing lines about the further directories."""
        state = self.state
        lines = []
        if self._is_average:
            lines.append(f"ppo.ema: model/ has the averaged weights; the policy that was evaluated is in {LAST}/")
        if AVERAGED in directories:
            lines.append(f"{AVERAGED}/ is the moving average (ppo.ema, not evaluated) at iteration {state.iteration}.")
        if EARLIER_BEST in directories:
            lines.append(
                f"{EARLIER_BEST}/ is from iteration {self.history.earlier_best_step}, the best by the earlier scores."
            )
        if CRITIC in directories and self.outcome.iteration != state.iteration:
            lines.append(f"critic/ belongs to {LAST}/.")
        return lines
