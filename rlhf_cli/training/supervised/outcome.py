"""Check whether a finished supervised run has achieved anything, and fail it if its result has diverged."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from rlhf_cli.common.notices import DIVERGED, FAILED_RESULT, fail_result, notify, was_raised
from rlhf_cli.models.architecture import hidden_size, plain_model
from rlhf_cli.options.defaults import learning_rate_for, rates_for
from rlhf_cli.options.schema import SupervisedConfig
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.training.run.advice import RATE_FACTOR, length_in_epochs, lower_rate, stronger_run
from rlhf_cli.training.run.movement import check_movement, find_divergence, kept_too_early
from rlhf_cli.training.supervised.loop import Loop
from rlhf_cli.training.supervised.samples import RUNS_ON, Row, has_ended


def check_outcome(config: SupervisedConfig, loop: Loop, step: int, evaluation: Mapping[str, Any]) -> None:
    """Raise the notices about the kept weights, those of `step`. Must be called on all ranks.

    Args:
        evaluation: The result of `Objective.conclude`.
    """
    _check_movement(config, loop, step)
    if not loop.run.ranks.is_main or was_raised(DIVERGED, FAILED_RESULT):
        return
    samples = loop.objective.samples
    if samples is not None and samples.checks_endings:
        check_endings(config, samples.pairs(step), step)
    if config.HAS_SCORE_HEAD and (weakness := evaluation.get("reward", {}).get("verdict", {}).get("warning")):
        notify("weak_reward_model", f"the reward model {weakness}", step=step, subject=weakness, defer=True)


def check_endings(config: SupervisedConfig, pairs: list[tuple[Row | None, Row]], step: int) -> None:
    """Warn if the number of samples that end has fallen by half or more.

    Args:
        pairs: The result of `SampleWriter.pairs`.
    """
    num_ended = sum(before is not None and has_ended(before) for before, _ in pairs)
    num_lost = sum(bool(after.get(RUNS_ON)) for _, after in pairs)
    num_gained = sum(before is not None and not has_ended(before) and has_ended(after) for before, after in pairs)
    if num_lost < (2 if len(pairs) > 1 else 1) or 2 * (num_lost - num_gained) < num_ended:
        return
    steadier = [f"{key}={value:g}" for key, value in config.options_against_drift.items()]
    options = " ".join([lower_rate(config.optim.lr), *steadier])
    message = (
        f"responses have stopped ending: {num_lost} of the {num_ended} samples that ended before training now run on to"
        f" at least twice the expected length. Run it again in a new run_dir with: {options}"
    )
    notify("stopped_ending", message, step=step, defer=True)


def _check_movement(config: SupervisedConfig, loop: Loop, step: int) -> None:
    """Fail if the weights of `step` have diverged. Warn if later ones have, or if they have hardly moved."""
    run = loop.run
    state = loop.state
    objective = loop.objective
    before = np.array(state.first_probe)
    after = np.array(objective.probe(loop.engine))
    if len(before) != len(after):  # these tokens were not measured before training
        return
    last = objective.movement(before, after)
    num_rows = objective.schedule.rows_per_epoch
    rates = rates_for(config.tuning, hidden_size(plain_model(loop.engine.module).config), config.lora.enabled)
    num_samples = max(num_rows, objective.total_steps * min(num_rows, config.train.global_batch_size))
    default_lr = learning_rate_for(rates, num_samples)
    lines = read_metrics(run.run_dir) if run.ranks.is_main else []
    losses = {line["step"]: line["loss"] for line in lines if "loss" in line}
    kept = last if step == state.step else objective.movement(before, np.array(state.best_probe))
    if evidence := find_divergence(last, list(losses.values())):
        problem = f"the {last.subject} has diverged: {evidence}"
        advice = f"Run it again in a new run_dir with: {lower_rate(min(config.optim.lr, RATE_FACTOR * default_lr))}"
        # The loss of a step is measured on the weights of the step before.
        if step == 0 or find_divergence(kept, [loss for number, loss in losses.items() if number <= step + 1]):
            fail_result(f"{problem}. {advice}")
        else:
            notify(DIVERGED, f"{problem}. model/ is from step {step}, before that. {advice}", defer=True)
    if last.is_small:
        length = length_in_epochs(config, num_rows, run.ranks.world_size)
        advice = stronger_run(config, length, default_lr)
    else:
        advice = kept_too_early(f"step {step}", config.options_for_last_step)
    check_movement(run, step, kept, advice)
