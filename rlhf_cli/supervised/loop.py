"""A supervised training from its model to its results: what sft, rm and dpo do alike once their data is there.
raft uses the loop alone.

A step is a pure function of its number: which rows, in which order, at which learning rate. So a checkpoint needs the
step, the engine's state and every rank's random generators, and a resumed run repeats the uninterrupted one.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple, Protocol

import numpy as np
import torch

from rlhf_cli.data.arrays import ComparisonRows, TokenRows
from rlhf_cli.data.batches import BatchSchedule, num_steps
from rlhf_cli.models import router
from rlhf_cli.run.movement import Movement
from rlhf_cli.run.session import Run, TrainingConfig
from rlhf_cli.runtime.distributed import sum_over_ranks
from rlhf_cli.runtime.engine import Engine
from rlhf_cli.runtime.finite import check_finite
from rlhf_cli.runtime.output.metrics import PeakFlops, peak_memory_gb
from rlhf_cli.runtime.process import StopRequested
from rlhf_cli.schema import TrainConfig
from rlhf_cli.supervised.samples import SampleWriter

SHOWN_EVALUATION = (  # while training; the summary has all metrics
    "eval_loss",
    "eval_perplexity",
    "eval_accuracy",
    "eval_margin",
    "eval_rewards/accuracies",
    "eval_rewards/auc",
    "eval_rewards/margins",
)
Metrics = dict[str, float]
Ending = Literal["finished", "early_stopped", "interrupted"]


class StepData(NamedTuple):
    """What one optimizer step trains on.

    micro_batches: this rank's; as many on every rank. normaliser: loss terms of the whole step over all ranks, the
    denominator of the loss. tokens, samples: of the whole step over all ranks. sequences: likewise, where a sample has
    several (pairs, rankings). shared_tokens: repetitions of prompts, which count as tokens but are not computed.
    """

    micro_batches: Sequence[Any]
    normaliser: float
    tokens: int
    samples: int
    sequences: int | None = None
    shared_tokens: int = 0


class Objective(Protocol):
    """What the loop asks of a stage: its batches, loss and evaluation.

    total_steps: the steps after which it ends; evaluates_first: also before the first step, so that the gain is known.
    False where nothing is known then: a new head only guesses, dpo's rewards are 0. samples: of a model that generates.
    shown: label -> metric of a step, for the progress line.
    """

    schedule: BatchSchedule
    total_steps: int
    evaluates_first: bool = False
    samples: SampleWriter | None = None
    shown: Mapping[str, str] = {}

    def step_data(self, step: int) -> StepData:
        """Rows of step `step` (0 is the first) as this rank's micro-batches."""

    def begin_step(self, engine: Engine, step: int) -> Metrics:
        """Called on all ranks before a step's micro-batches, for what their losses share. Returns metrics to log."""
        return {}

    def loss(self, engine: Engine, batch: Any, /) -> dict[str, torch.Tensor]:
        """Sums over one micro-batch: its `loss` with the graph, and further metrics, which are logged as means over the
        samples of the step."""

    def evaluate(self, engine: Engine, step: int) -> Metrics:
        """Metrics after `step` steps, named eval_..., the same on every rank; {} without evaluation data. Beside them
        perf/generate_s, the seconds that sample texts took.

        Raises StopRequested, and is then called again when the run goes on.
        """
        return {}

    def conclude(self, engine: Engine, step: int) -> dict[str, Any]:
        """Called on all ranks when the loop has ended. step: the one whose weights are kept. Returns on rank 0 what the
        evaluation of comparisons or labels says of it (see RewardEvaluation); reward is for the manifest."""
        return {}

    def probe(self, engine: Engine) -> list[float]:
        """The model's outputs on a few fixed training rows, the same on every rank. See run/movement.py."""

    def movement(self, before: np.ndarray, after: np.ndarray) -> Movement:
        """Compare two results of `probe`."""


def plan_steps(rows: TokenRows | ComparisonRows, config: TrainConfig) -> tuple[BatchSchedule, int]:
    """Which rows each step trains on, and how many steps there are."""
    schedule = BatchSchedule(rows.repeats, config.global_batch_size, config.seed)
    return schedule, num_steps(schedule.rows_per_epoch, config.global_batch_size, config.epochs, config.max_steps)


@dataclass
class LoopState:
    """What a checkpoint keeps of the loop beside engine and random generators.

    first_eval: metrics before the first step; best_eval: those of the evaluation with the lowest eval_loss.
    unevaluated: the line of the last step when a stop request came before its evaluation, which is then still to do.
    first_probe, best_probe: Objective.probe before the first step, and of the weights that early stopping keeps.
    """

    step: int = 0
    tokens: int = 0
    samples: int = 0
    seconds: float = 0.0
    first_eval: Metrics = field(default_factory=dict)
    best_eval: Metrics = field(default_factory=dict)
    best_step: int | None = None
    evaluations_without_gain: int = 0
    last_eval: Metrics = field(default_factory=dict)
    unevaluated: dict[str, Any] | None = None
    data_digest: str | None = None
    first_probe: list[float] = field(default_factory=list)
    best_probe: list[float] = field(default_factory=list)

    @property
    def number(self) -> int:
        """The number in the name of its checkpoint."""
        return self.step


@dataclass
class Loop:
    """Trains `engine` from state.step to the objective's last step.

    learning_rate: step (0 is the first) -> its rate. write_line: takes the metrics of a logged step. before_step: may
    replace the engine. save_checkpoint, save_best: called on all ranks when it is time to. flops_per_token, peak
    (of one rank): for perf/mfu.
    """

    run: Run[TrainingConfig]
    engine: Engine
    objective: Objective
    state: LoopState
    config: TrainConfig
    learning_rate: Callable[[int], float]
    write_line: Callable[[dict[str, Any]], None] = lambda line: None
    before_step: Callable[[], None] = lambda: None
    save_checkpoint: Callable[[], None] = lambda: None
    save_best: Callable[[], None] = lambda: None
    flops_per_token: float = 0.0
    peak: PeakFlops = field(default_factory=lambda: PeakFlops(lambda: 1.0))
    # since the last logged line
    tokens: int = 0
    shared_tokens: int = 0
    samples: int = 0
    seconds: float = 0.0

    def train(self) -> Ending:
        """When interrupted, a checkpoint is there. Raises RunFailed for a loss or gradient that is not finite."""
        state, config, total_steps = self.state, self.config, self.objective.total_steps
        if self.run.display is not None:
            self.run.display.start(state.step, total_steps)
        if self.objective.evaluates_first and state.step == 0:
            line: dict[str, Any] = {"step": 0, "epoch": 0.0}
            if not self._evaluate(line):
                return "interrupted"  # nothing is learnt yet that a checkpoint could keep
            if state.first_eval:
                self._say_evaluation(line)
                self.write_line(line | {"seconds": round(state.seconds, 3)})
        if state.unevaluated is not None:
            line = state.unevaluated
            if not self._evaluate(line):
                return "interrupted"  # all is as the checkpoint has it
            self._show(line)
        if self.run.display is not None:
            self.run.display.restart_clock()
        while state.step < total_steps:
            if 0 < config.early_stopping.patience <= state.evaluations_without_gain:
                return "early_stopped"
            self.before_step()
            line, stop, is_unsaved = self._step()
            last = state.step == total_steps
            due = last or (config.eval_every > 0 and state.step % config.eval_every == 0)
            if due or state.step % config.log_every == 0:
                line |= self._speed_and_memory()
            if due:
                state.unevaluated = line  # an evaluation can take longer than whoever stops us waits
                stop = stop or not self._evaluate(line)
            if state.unevaluated is None:
                self._show(line)
            if stop:
                self.save_checkpoint()
                return "interrupted"
            if config.save_every and (state.step % config.save_every == 0 or last):
                self.save_checkpoint()
            elif is_unsaved and not (config.save_every or last):
                self.run.save_unasked(self.save_checkpoint)
        return "finished"

    def _step(self) -> tuple[dict[str, Any], bool, bool]:
        """The metrics of an optimizer step; whether any rank was asked to stop; Run.is_unsaved."""
        began, state, ranks = time.monotonic(), self.state, self.run.ranks
        data = self.objective.step_data(state.step)
        of_step = self.objective.begin_step(self.engine, state.step)
        sums: dict[str, torch.Tensor] = {}
        for batch in data.micro_batches:
            found = self.objective.loss(self.engine, batch)
            loss = found["loss"] / data.normaliser
            num_sequences = data.sequences or data.samples
            if (balancing := router.take_router_term(self.engine.module, bool(len(batch)), num_sequences)) is not None:
                loss = loss + balancing.coef * balancing.total
                found[router.METRIC] = balancing.total * data.samples  # metrics are logged as means over the samples
            self.engine.backward(loss)
            for name, value in found.items():
                sums[name] = sums.get(name, 0.0) + value.detach().float()
        lr = self.learning_rate(state.step)
        grad_norm = self.engine.step(lr)
        if ranks.repeats_batches:
            sums = {name: torch.zeros_like(total) for name, total in sums.items()}
        # One collective for all metrics, and for what all ranks have to know.
        sums["stop"] = torch.tensor(float(self.run.watch.requested), device=ranks.device)
        sums["unsaved"] = torch.tensor(float(self.run.is_unsaved), device=ranks.device)
        totals = dict(zip(sums, sum_over_ranks(torch.stack(list(sums.values()))).tolist(), strict=True))
        stop, is_unsaved = totals.pop("stop") > 0, totals.pop("unsaved") > 0
        mean_loss = totals.pop("loss") / data.normaliser
        state.step += 1
        state.tokens += data.tokens
        state.samples += data.samples
        advice = "inspect the data of this step"
        check_finite(state.step, {"loss": mean_loss}, {"grad_norm": grad_norm}, self.engine.scales_loss, advice)
        line = {
            "step": state.step, "epoch": round(self.objective.schedule.epoch(state.step), 6), "loss": mean_loss,
            **{name: total / data.samples for name, total in totals.items()}, "grad_norm": grad_norm,
            "learning_rate": lr, "tokens": state.tokens, "num_tokens": state.tokens, "samples": state.samples,
            **of_step,
        }  # fmt: skip
        if self.engine.skipped:
            line["skipped"] = 1
        seconds = time.monotonic() - began
        state.seconds += seconds
        self.tokens += data.tokens
        self.shared_tokens += data.shared_tokens
        self.samples += data.samples
        self.seconds += seconds
        return line, stop, is_unsaved

    def _evaluate(self, line: dict[str, Any]) -> bool:
        """Evaluate after state.step steps, add the metrics to that step's line, and keep the best weights.

        Returns False when it was stopped; nothing has changed then, and state.unevaluated still asks for it.
        """
        began, state = time.monotonic(), self.state
        try:
            metrics = self.objective.evaluate(self.engine, state.step)
        except StopRequested:
            return False
        state.unevaluated = None
        generating = metrics.pop("perf/generate_s", 0.0)
        line |= metrics | {"perf/generate_s": generating, "perf/score_s": time.monotonic() - began - generating}
        if state.step == 0:
            state.first_eval = metrics
        else:
            state.last_eval = metrics
            self._compare_with_best(metrics)
        state.seconds += time.monotonic() - began
        return True

    def _compare_with_best(self, metrics: Metrics) -> None:
        state, stopping = self.state, self.config.early_stopping
        if "eval_loss" not in metrics:
            return
        if metrics["eval_loss"] < state.best_eval.get("eval_loss", math.inf) - stopping.min_delta:
            state.best_eval, state.best_step, state.evaluations_without_gain = metrics, state.step, 0
            if stopping.patience:
                self.save_best()
        else:
            state.evaluations_without_gain += 1

    def _speed_and_memory(self) -> Metrics:
        """The perf/... metrics of the steps since the last logged line. Starts counting anew."""
        seconds = max(self.seconds, 1e-9)
        speed = self.tokens / seconds
        flops = (self.tokens - self.shared_tokens) * self.flops_per_token / self.run.ranks.world_size
        metrics = {
            "perf/tokens_per_s": speed,
            "perf/samples_per_s": self.samples / seconds,
            "perf/train_s": self.seconds,
            "perf/generate_s": 0.0,  # of an evaluation
            "perf/score_s": 0.0,
            "perf/mfu": self.peak.utilization(flops / seconds),
            "perf/peak_memory_gb": peak_memory_gb(self.run.ranks.device),
        }
        self.tokens, self.samples, self.seconds = 0, 0, 0.0
        self.shared_tokens = 0
        return metrics

    def _show(self, line: dict[str, Any]) -> None:
        """Report a finished step: in the terminal, and in metrics.jsonl if its line is due."""
        if self.run.display is not None:
            if "eval_loss" in line:
                self._say_evaluation(line)
            speed = line.get("perf/tokens_per_s") or self.tokens / max(self.seconds, 1e-9)
            shown = {label: f"{line[name]:.2f}" for label, name in self.objective.shown.items() if name in line}
            shown = {"loss": f"{line['loss']:.4f}", **shown, "tokens/s": f"{speed:,.0f}"}
            self.run.display.step(self.state.step, shown)
        if "perf/tokens_per_s" in line:
            self.write_line(line | {"seconds": round(self.state.seconds, 3)})

    def _say_evaluation(self, line: dict[str, Any]) -> None:
        metrics = "  ".join(f"{name} {line[name]:.4f}" for name in SHOWN_EVALUATION if name in line)
        self.run.say(f"step {self.state.step}: {metrics}")
