"""The training loop of the supervised stages and of RAFT, and the interface through which a stage supplies its loss.

A step's rows, their order and its learning rate depend only on the step's number. A checkpoint therefore needs just
that number, the engine's state and each rank's random generators for a resumed run to repeat an uninterrupted one.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple, Protocol

import numpy as np
import torch

from rlhf_cli.common import notices
from rlhf_cli.data.arrays import ComparisonRows, TokenRows
from rlhf_cli.data.batches import BatchSchedule
from rlhf_cli.distributed.engine import Engine, read_step
from rlhf_cli.distributed.process import StopRequested
from rlhf_cli.models import router
from rlhf_cli.models.architecture import text_config
from rlhf_cli.models.memory.block_sizes import attention_flops
from rlhf_cli.options.schedule import num_steps
from rlhf_cli.options.schema import TrainConfig
from rlhf_cli.reporting.metrics import PeakFlops, peak_memory_gb
from rlhf_cli.training.finite import check_finite
from rlhf_cli.training.run.movement import Movement
from rlhf_cli.training.run.profiler import profiling
from rlhf_cli.training.run.saving.checkpointer import Checkpointer
from rlhf_cli.training.run.session import Run, TrainingConfig
from rlhf_cli.training.supervised.samples import SampleWriter

SHOWN_EVALUATION = (  # while training; the log has all metrics
    "eval_loss",
    "eval_perplexity",
    "eval_accuracy",
    "eval_margin",
    "eval_rewards/accuracies",
    "eval_rewards/auc",
    "eval_rewards/margins",
    "eval_tax_loss",
    "alignment_tax",
)
Metrics = dict[str, float]
Ending = Literal["finished", "early_stopped", "interrupted"]


class StepData(NamedTuple):
    """The data of one optimizer step. All counts are for the whole step, over all ranks.

    Attributes:
        micro_batches: This rank's micro-batches. Every rank has the same number of them.
        normaliser: The denominator of the loss, such as the number of trained tokens.
        samples: The number of rows.
        sequences: The number of sequences, if a row has several (pairs, rankings).
        lengths: The tokens of each sequence.
        shared_lengths: The tokens of a prompt, once for each repetition that is included in `tokens` but not computed.
    """

    micro_batches: Sequence[Any]
    normaliser: float
    tokens: int
    samples: int
    sequences: int | None = None
    lengths: np.ndarray = np.zeros(0, np.int64)
    shared_lengths: np.ndarray = np.zeros(0, np.int64)


class Objective(Protocol):
    """A stage's batches, loss and evaluation. Every method is called on all ranks.

    Attributes:
        schedule: The rows of each step.
        total_steps: The number of steps after which training ends.
        evaluates_first: Also evaluate before the first step. False if the result is known: a random head only guesses,
            and DPO's rewards are 0.
        may_keep_start: That evaluation competes for the best one.
        eval_every: The steps between evaluations if `train.eval_every` is 0.
        samples: Generates sample responses; None for a model that does not generate.
        shown: The metrics in the progress line, by their label.
    """

    schedule: BatchSchedule
    total_steps: int
    evaluates_first: bool = False
    may_keep_start: bool = False
    eval_every: int = 0
    samples: SampleWriter | None = None
    shown: Mapping[str, str] = {}

    def begin(self, engine: Engine) -> None:
        """Prepare the model of a new run for its first step. A stop request ends the process at once."""
        return

    def step_data(self, step: int) -> StepData:
        """Return the data of a step; the first is number 0."""

    def begin_step(self, engine: Engine, step: int) -> Metrics:
        """Compute values that all micro-batches of a step need, and return metrics to log."""
        return {}

    def loss(self, engine: Engine, batch: Any, /) -> dict[str, torch.Tensor]:
        """Run the model on one micro-batch, even an empty one.

        Returns:
            Scalar sums over the micro-batch, with the same keys in the same order on every rank. `loss` has a graph and
            is divided by `StepData.normaliser`. The other metrics are divided by `StepData.samples`.
        """

    def evaluate(self, engine: Engine, step: int) -> Metrics:
        """Evaluate the model after `step` steps.

        Returns:
            Metrics named eval_..., the same on every rank, or none without evaluation data. If samples were generated,
            perf/generate_s has the seconds that this took.

        Raises:
            StopRequested: The run was interrupted. The evaluation is repeated when it resumes.
        """
        return {}

    def examine(self, engine: Engine, step: int) -> None:
        """Measure what `conclude` needs of the current weights, which may become the result."""
        return

    def conclude(self, engine: Engine, step: int) -> dict[str, Any]:
        """Describe the result after the loop has ended.

        Args:
            step: The step whose weights are kept.

        Returns:
            On rank 0, that step's `RewardEvaluation.report`, if the stage has one.
        """
        return {}

    def last_reward(self, step: int) -> dict[str, Any] | None:
        """Return on rank 0 the manifest's `reward` for the last step, if that model is saved beside an earlier one."""
        return None

    def probe(self, engine: Engine) -> list[float]:
        """Return the model's outputs on a few fixed training rows, the same on every rank. See run/movement.py."""

    def movement(self, before: np.ndarray, after: np.ndarray) -> Movement:
        """Compare two results of `probe`."""


def plan_steps(rows: TokenRows | ComparisonRows, config: TrainConfig) -> tuple[BatchSchedule, int]:
    """Return the rows of each step, and the number of steps."""
    schedule = BatchSchedule(rows.repeats, config.global_batch_size, config.seed)
    return schedule, num_steps(schedule.rows_per_epoch, config.global_batch_size, config.epochs, config.max_steps)


@dataclass
class LoopState:
    """The loop's part of a checkpoint. The field names are stored, so they must not change.

    Attributes:
        first_eval: The metrics before the first step.
        best_eval: The metrics of the evaluation with the lowest eval_loss, which came after `best_step`.
        unevaluated: The metrics line of the last step, if a stop request came before its evaluation was done.
        first_probe: `Objective.probe` before the first step.
        best_probe: `Objective.probe` of the best weights.
        earlier_best_step: The best one before the data changed, whose weights are kept but do not compete.
        num_code_changes, num_data_changes: How many of these entries of the manifest precede this state.
        tax_baseline: See training/supervised/tax.py.
    """

    step: int = 0
    tokens: int = 0
    samples: int = 0
    seconds: float = 0.0
    first_eval: Metrics = field(default_factory=dict)
    best_eval: Metrics = field(default_factory=dict)
    best_step: int | None = None
    earlier_best_step: int | None = None
    evaluations_without_gain: int = 0
    last_eval: Metrics = field(default_factory=dict)
    unevaluated: dict[str, Any] | None = None
    data_digest: str | None = None
    first_probe: list[float] = field(default_factory=list)
    best_probe: list[float] = field(default_factory=list)
    num_code_changes: int = 0
    num_data_changes: int = 0
    tax_baseline: dict[str, Any] | None = None

    @property
    def number(self) -> int:
        """The number in the name of its checkpoint."""
        return self.step

    @property
    def num_scored_steps(self) -> int:
        """The steps for which the user's code has run."""
        return self.step

    def forget_scores(self) -> None:
        """Drop what must not be compared with the results of edited code."""
        self.first_eval.pop("eval_loss", None)
        self.best_eval = {}
        self.best_step = None
        self.evaluations_without_gain = 0


@dataclass
class Loop:
    """Trains `engine` from `state.step` to the objective's last step.

    Attributes:
        learning_rate: Gives the rate of a step; the first is number 0.
        write_line: Receives the metrics of each logged step.
        next_engine: Returns the engine for a step, given the one so far.
        checkpointer: None if the caller saves the run, as RAFT does.
        save_best: Called on all ranks with the engine, after the best evaluation so far.
        measure_tax: Adds the alignment tax to each evaluation, and is also called before the first step.
        flops_per_token, peak: For perf/mfu; `peak` is that of one rank.
        tokens, flops, samples, seconds: Totals since the last logged line.
    """

    run: Run[TrainingConfig]
    engine: Engine
    objective: Objective
    state: LoopState
    config: TrainConfig
    learning_rate: Callable[[int], float]
    write_line: Callable[[dict[str, Any]], None] = lambda line: None
    next_engine: Callable[[Engine, int], Engine] = lambda engine, step: engine
    checkpointer: Checkpointer | None = None
    save_best: Callable[[Engine], None] = lambda engine: None
    measure_tax: Callable[[Engine, int], Metrics] | None = None
    flops_per_token: float = 0.0
    peak: PeakFlops = field(default_factory=lambda: PeakFlops(lambda: 1.0))
    tokens: int = 0
    flops: float = 0.0
    samples: int = 0
    seconds: float = 0.0

    def train(self) -> Ending:
        """Train until the last step, early stopping or an interruption, which leaves a checkpoint.

        Raises:
            RunFailed: A loss or a gradient is not finite.
        """
        state = self.state
        config = self.config
        total_steps = self.objective.total_steps
        eval_every = config.eval_every or self.objective.eval_every
        if self.run.display is not None:
            self.run.display.start(state.step, total_steps)
        if not self._evaluate_at_start():
            return "interrupted"
        if self.run.display is not None:
            self.run.display.restart_clock()
        while state.step < total_steps:
            if 0 < config.early_stopping.patience <= state.evaluations_without_gain:
                return "early_stopped"
            self.engine = self.next_engine(self.engine, state.step)
            with profiling(self.run, state.step + 1, config.profile_step, total_steps):
                line, stop = self._step()
            notices.handler.collect()
            last = state.step == total_steps
            due = last or (eval_every > 0 and state.step % eval_every == 0)
            if due or state.step % config.log_every == 0:
                line |= self._speed_and_memory()
            if due:
                state.unevaluated = line  # an evaluation may outlast the grace period of a stop request
                stop = stop or not self._evaluate(line)
            if state.unevaluated is None:
                self._show(line)
            if self.checkpointer is not None:
                self.checkpointer.after_step(state.step, is_last=last, is_stopping=stop)
            if stop:
                return "interrupted"
        return "finished"

    def _evaluate_at_start(self) -> bool:
        """Run the initial evaluation, or one that a stop has cut short. Returns False if it is interrupted."""
        state = self.state
        if state.step == 0 and (self.objective.evaluates_first or self.measure_tax is not None):
            line: dict[str, Any] = {"step": 0, "epoch": 0.0}
            if not self._evaluate(line):
                return False  # there is nothing to checkpoint yet
            if state.first_eval:
                self._say_evaluation(line)
                self.write_line(line | {"seconds": round(state.seconds, 3)})
        if state.unevaluated is not None:
            line = state.unevaluated
            if not self._evaluate(line):
                return False  # the checkpoint is still current
            self._show(line)
        return True

    def _step(self) -> tuple[dict[str, Any], bool]:
        """Run one optimizer step, and return its metrics and whether any rank was asked to stop."""
        began = time.monotonic()
        state = self.state
        ranks = self.run.ranks
        data = self.objective.step_data(state.step)
        step_metrics = self.objective.begin_step(self.engine, state.step)
        sums: dict[str, torch.Tensor] = {}
        for batch in data.micro_batches:
            batch_sums = self.objective.loss(self.engine, batch)
            loss = batch_sums["loss"] / data.normaliser
            num_sequences = data.sequences or data.samples
            if (balancing := router.take_router_term(self.engine.module, bool(len(batch)), num_sequences)) is not None:
                loss = loss + balancing.coef * balancing.total
                # Metrics are logged as means over the samples.
                batch_sums[router.METRIC] = balancing.total * data.samples
            self.engine.backward(loss)
            for name, value in batch_sums.items():
                sums[name] = sums.get(name, 0.0) + value.detach().float()
        lr = self.learning_rate(state.step)
        grad_norm = self.engine.step(lr)
        if ranks.repeats_batches:
            sums = {name: torch.zeros_like(total) for name, total in sums.items()}
        # One collective for all metrics, and for the flag that all ranks must agree on.
        sums["stop"] = torch.full((), float(self.run.watch.requested), device=ranks.device)
        totals, norms = read_step(sums, {"grad_norm": grad_norm})
        stop = totals.pop("stop") > 0
        mean_loss = totals.pop("loss") / data.normaliser
        state.step += 1
        state.tokens += data.tokens
        state.samples += data.samples
        losses = {"loss": mean_loss}
        check_finite(self.run.config, state.step, losses, norms, self.engine.scales_loss, "the data of this step")
        line = {
            "step": state.step,
            "epoch": round(self.objective.schedule.epoch(state.step), 6),
            "loss": mean_loss,
            **{name: total / data.samples for name, total in totals.items()},
            **norms,
            "learning_rate": lr,
            "num_tokens": state.tokens,
            "samples": state.samples,
            **step_metrics,
        }
        if self.engine.skipped:
            line["skipped"] = 1
        seconds = time.monotonic() - began
        state.seconds += seconds
        self.tokens += data.tokens
        self.flops += self._flops(data)
        self.samples += data.samples
        self.seconds += seconds
        return line, stop

    def _flops(self, data: StepData) -> float:
        """The work of a step on all ranks, without recomputation. A backward pass counts as two forward passes."""
        config = text_config(self.engine.module)
        attention = attention_flops(config, data.lengths) - attention_flops(config, data.shared_lengths)
        return (data.tokens - int(data.shared_lengths.sum())) * self.flops_per_token + 3 * attention

    def _evaluate(self, line: dict[str, Any]) -> bool:
        """Evaluate after `state.step` steps, add the metrics to that step's line, and keep the best weights.

        Returns:
            False if the evaluation was interrupted. The state is then unchanged, so that a resumed run repeats it.
        """
        began = time.monotonic()
        state = self.state
        metrics = {}
        try:
            if state.step or self.objective.evaluates_first:
                metrics = self.objective.evaluate(self.engine, state.step)
            if self.measure_tax is not None:
                metrics = metrics | self.measure_tax(self.engine, self.state.step)
        except StopRequested:
            return False
        state.unevaluated = None
        generating = metrics.pop("perf/generate_s", 0.0)
        line |= metrics | {"perf/generate_s": generating, "perf/score_s": time.monotonic() - began - generating}
        if state.step == 0:
            state.first_eval = metrics
        else:
            state.last_eval = metrics
        if state.step or self.objective.may_keep_start:
            self._compare_with_best(metrics)
        state.seconds += time.monotonic() - began
        return True

    def _compare_with_best(self, metrics: Metrics) -> None:
        state = self.state
        stopping = self.config.early_stopping
        if "eval_loss" not in metrics:
            return
        if metrics["eval_loss"] < state.best_eval.get("eval_loss", math.inf) - stopping.min_delta:
            state.best_eval = metrics
            state.best_step = state.step
            state.evaluations_without_gain = 0
            self.save_best(self.engine)
        else:
            state.evaluations_without_gain += 1

    def _speed_and_memory(self) -> Metrics:
        """Return the perf/ metrics of the steps since the last logged line, and reset the totals."""
        seconds = max(self.seconds, 1e-9)
        speed = self.tokens / seconds
        flops = self.flops / self.run.ranks.world_size
        metrics = {
            "perf/tokens_per_s": speed,
            "perf/samples_per_s": self.samples / seconds,
            "perf/train_s": self.seconds,
            "perf/generate_s": 0.0,  # an evaluation replaces this and the next
            "perf/score_s": 0.0,
            "perf/mfu": self.peak.utilization(flops / seconds),
            "perf/peak_memory_gb": peak_memory_gb(self.run.ranks.device),
        }
        self.tokens = 0
        self.samples = 0
        self.seconds = 0.0
        self.flops = 0.0
        return metrics

    def _show(self, line: dict[str, Any]) -> None:
        """Report a finished step: in the terminal, and in metrics.jsonl if its line is due."""
        if self.run.display is not None:
            if any(name in line for name in SHOWN_EVALUATION):
                self._say_evaluation(line)
            speed = line.get("perf/tokens_per_s") or self.tokens / max(self.seconds, 1e-9)
            shown = {label: f"{line[name]:.2f}" for label, name in self.objective.shown.items() if name in line}
            loss = {"loss": f"{line['loss']:.4f}"} if "loss" in line else {}
            self.run.display.step(self.state.step, {**loss, **shown, "tokens/s": f"{speed:,.0f}"})
        if "perf/score_s" in line:
            self.write_line(line | {"seconds": round(self.state.seconds, 3)})

    def _say_evaluation(self, line: dict[str, Any]) -> None:
        if self.run.display is not None:
            metrics = {name: f"{line[name]:.4f}" for name in SHOWN_EVALUATION if name in line}
            self.run.display.values(f"step {self.state.step}:", metrics)
