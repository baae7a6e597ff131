"""The loop of PPO, RAFT and distillation: iterations with their metrics, evaluations, alarms, checkpoints and stops.

An iteration is a function of its number, the weights and the state: prompts are taken by a cursor, noise and orders are
hashes of the seed. So a checkpoint after any iteration is all that a resumed run needs to repeat the uninterrupted one.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from functools import partial
from typing import Any

from torch.profiler import record_function

from rlhf_cli.data.prepare.prompts import PreparedPrompts
from rlhf_cli.data.sample import Sample
from rlhf_cli.distributed.process import StopRequested
from rlhf_cli.environment.metrics import episode_metrics
from rlhf_cli.errors import RunFailed
from rlhf_cli.options.automatic.facts import REWARD_STD, SOURCE_WEIGHTS
from rlhf_cli.options.automatic.rule import Phase
from rlhf_cli.options.schema import RlConfig
from rlhf_cli.options.schema.options import Unset
from rlhf_cli.reporting.analysis.rollout_log import RolloutLog, group_text
from rlhf_cli.reporting.analysis.stored import evaluation_files
from rlhf_cli.reporting.metrics import MetricsLog, PeakFlops, measured_peak_flops, peak_memory_gb
from rlhf_cli.reward.shaping import NO_MOMENTS, Scores
from rlhf_cli.rollout.generation import Counts
from rlhf_cli.rollout.jobs import Job, JobFailed
from rlhf_cli.store.layout import FURTHER_POLICIES
from rlhf_cli.training.rl.engine_check import EngineGap
from rlhf_cli.training.rl.evaluation.delivery import Delivery
from rlhf_cli.training.rl.evaluation.held_out import (
    HeldOutPrompts,
    open_tax_meter,
    restoring_generators,
    tax_metrics,
    update_stored_values,
)
from rlhf_cli.training.rl.evaluation.monitor import Monitor
from rlhf_cli.training.rl.evaluation.movement import make_probe, measure_probe
from rlhf_cli.training.rl.evaluation.summary import show_evaluation
from rlhf_cli.training.rl.generation import SampleGenerator
from rlhf_cli.training.rl.metrics import Clock, Work, iteration_flops
from rlhf_cli.training.rl.models import POLICY
from rlhf_cli.training.rl.passes import ForwardPasses
from rlhf_cli.training.rl.samples import (
    consecutive_groups,
    report_findings,
    response_rows,
    serialized_by_ranks,
    show_samples,
    write_samples,
)
from rlhf_cli.training.rl.saving import RlCheckpointer
from rlhf_cli.training.rl.scoring import CollectingFailed
from rlhf_cli.training.rl.state import RlState
from rlhf_cli.training.run.advice import length_in_iterations, stronger_run
from rlhf_cli.training.run.profiler import profiling
from rlhf_cli.training.run.session import Run

GenerateAhead = Callable[[Mapping[int, Job]], dict[int, Sample]]


class IterationLoop[ConfigT: RlConfig, StateT: RlState]:
    """Runs the iterations of a stage, and holds what they work with. All ranks create it, with `startup.start_loop`.

    Creating it cuts the logs back to the state's iteration.

    Attributes:
        log: The writer of metrics; None except on rank 0.
        ahead: The next iteration's samples by index, if they were generated together with the held-out ones.
        held_out_ahead: Those held-out samples, by the key of their job.
    """

    def __init__(
        self,
        run: Run[ConfigT],
        state: StateT,
        generator: SampleGenerator,
        prompts: PreparedPrompts,
        checkpointer: RlCheckpointer,
    ):
        models = generator.models
        self.models = models
        self.run = run
        self.state = state
        self.history = state.history
        self.generator = generator
        self.checkpointer = checkpointer
        self.monitor = Monitor(self.config, state)
        self.passes = ForwardPasses(models)
        self.held_out = HeldOutPrompts(prompts, generator, self.passes)
        self.eval_prompts = self.held_out.prompts
        self.tax_meter = open_tax_meter(models, state)
        self.ahead: dict[int, Sample] = {}
        self.held_out_ahead: dict[int, Sample] = {}
        self.peak = PeakFlops(lambda: measured_peak_flops(self.run.ranks.device, models.dtype))
        self.clock = Clock()
        self._rollout_log: RolloutLog | None = None
        self._has_reward_scale = False
        self._default_lr = run.automatic.default_of("optim.lr")  # before training, since it may read files
        self.log = self._rewind_logs()

    @property
    def config(self) -> ConfigT:
        return self.run.config

    def _rewind_logs(self) -> MetricsLog | None:
        """Open the logs of metrics and responses, and delete what a lost attempt wrote after the current state."""
        run = self.run
        state = self.state
        begun = self.history.evaluated >= 0 or state.iteration > 0  # a new run evaluates before iteration 1
        last_written = state.iteration if state.line is None else state.iteration - 1
        log = run.open_log(last_written if begun else -1)
        if run.ranks.is_main:
            for iteration, path in evaluation_files(run.run_dir).items():
                if iteration > self.history.evaluated:  # this attempt may evaluate at other iterations
                    path.unlink()
            limits = (self.config.iterations.num_iterations, self.config.logging.max_rollouts_mb)
            self._rollout_log = RolloutLog(run.run_dir, state.iteration, *limits)
        return log

    def _measure_probe(self) -> list[float]:
        return measure_probe(self.passes, self.history.probe, self.generator.prompts)

    def train(self, iterate: Callable[[], None], generate_ahead: GenerateAhead | None = None) -> bool:
        """Run the remaining iterations, or stop at an alarm (`self.history.halted`).

        Args:
            iterate: Runs one iteration and calls `finish_iteration` and `report`. It may raise StopRequested, if the
                run can resume from the state at that moment.
            generate_ahead: Returns the samples of the next batch and of these held-out jobs. It changes no state.

        Returns:
            False if the run was interrupted, after a checkpoint has been saved. The stage then calls `interrupted`.
        """
        run = self.run
        state = self.state
        total = self.config.iterations.num_iterations
        run.watch.loop_started()
        if run.display is not None:
            run.display.start(state.iteration, total, "iteration")
        stopped = False
        first_iteration = state.iteration
        was_evaluated = False
        while not stopped:
            try:
                was_evaluated = self.history.evaluated == state.iteration
                self.clock.reset()
                self.generator.counts = Counts()
                with profiling(run, state.iteration + 1, self.config.train.profile_step, total):
                    self._generate_ahead(generate_ahead)
                    self._evaluate_if_due()
                    if self.monitor.is_last:
                        break
                    if run.display is not None and state.iteration == first_iteration:
                        run.display.restart_clock(self._seconds_ahead())
                    if not self.ahead:  # a separate evaluation is not part of the batch's rollout metrics
                        self.generator.counts = Counts()
                    self.clock.lap("other")
                    iterate()
                stopped = run.stop_requested()
                self._add_time("other")
            except StopRequested:
                stopped = True
            except CollectingFailed, JobFailed:
                if state.iteration:  # what failed, a server for one, may come back
                    self.checkpointer.before_failure()
                if self.log is not None:
                    self.log.close(interrupted=True)
                raise
            self.checkpointer.after_step(state.iteration, is_last=state.iteration >= total, is_stopping=stopped)
            self._add_time("checkpoint")
        if not stopped:
            self.checkpointer.after_training(has_changed=not was_evaluated and self._ends_with_extra_candidate())
        if self.log is not None:
            self.log.close(interrupted=stopped)
        if self.history.halted and not stopped:
            run.say(f"stopped by an alarm after iteration {state.iteration}")
        return not stopped

    def _ends_with_extra_candidate(self) -> bool:
        """Whether the final evaluation counts for the result, and an extended run might not repeat it."""
        plan = self.config.selection
        if plan is None or not plan.chooses or not plan.keeps_best or self.history.halted:
            return False
        every = self.config.train.eval_every
        return isinstance(every, Unset) or every == 0 or self.state.iteration % every > 0

    # --- an iteration

    def note_initial_policy(self, samples: Sequence[Sample]) -> None:
        """Measure the policy on some of its first responses. Call it before each update; only the first one counts."""
        history = self.history
        if self.state.iteration == 0 and not history.probe:
            history.probe = make_probe(samples)
            history.first_probe = self._measure_probe()

    def finish_iteration(self, samples: Sequence[Sample], steps: int, work: Work) -> dict[str, Any]:
        """Advance the state by an iteration that trained on `samples` for `steps` optimizer steps.

        Returns:
            The counters and speeds for its line of metrics.jsonl.
        """
        state = self.state
        if state.iteration == 0:
            _require_agent_turns(samples)
        num_tokens = sum(sample.num_sampled for sample in samples)
        state.iteration += 1
        state.steps += steps
        state.episodes += len(samples)
        state.tokens += num_tokens
        clock = self.clock
        clock.lap("other")
        state.seconds += clock.total
        flops = iteration_flops(self.models, samples, work) / self.run.ranks.world_size
        return self._counters() | {
            "optimizer_steps": state.steps,
            **clock.metrics(len(samples), num_tokens, flops, self.peak, work.has_generated),
            "perf/peak_memory_gb": peak_memory_gb(self.run.ranks.device),
            **episode_metrics(samples),
        }

    def measure_reward_scale(self, scores: Scores) -> None:
        """Put the values that depend on the first rewards into `config`, as soon as these have given a scale."""
        is_running = self.config.scoring.is_running
        moments = scores.moments if is_running else NO_MOMENTS.updated(scores.total)
        if self._has_reward_scale or not (moments.gives_scale if is_running else moments.has_spread):
            return
        self._has_reward_scale = True
        self.run.resolve(Phase.REWARD, {REWARD_STD: lambda: moments.std, SOURCE_WEIGHTS: self.models.source_weights})

    def report(
        self, line: dict[str, Any], shown: dict[str, str], warnings: Mapping[str, str], gap: EngineGap | None
    ) -> None:
        """Check a finished iteration for alarms, and print its row.

        Args:
            line: Its metrics. They are logged after the evaluation that may follow.
            shown: The cells of the row, by label. The first two stay beside the progress bar.
            warnings: The messages of the algorithm's own alarms, by name. They never stop the run.
            gap: The result of its `EngineCheck`.
        """
        state = self.state
        if gap is not None:
            line |= gap.metrics
            self.history.engine_fault = gap.fault
        line |= self.models.rewards.take_metrics()
        line = {name: value for name, value in line.items() if not math.isnan(value)}  # such as a mean of no scores
        state.line = line
        self.monitor.check_iteration(line, warnings)
        if self.run.display is not None:
            self.run.display.iteration(state.iteration, shown, {"gen/score/train %": self.clock.shares()})

    def store_responses(
        self,
        samples: Sequence[Sample],
        scores: Scores | None,
        columns: Mapping[str, Sequence[Any]],
        has_own_files: bool = False,
    ) -> None:
        """Store the responses of the iteration that has just finished, with further columns, and show some if due.

        All ranks call it.

        Args:
            has_own_files: The stage keeps them in samples/ itself.
        """
        iteration = self.state.iteration
        rows = partial(response_rows, self.config, self.models.format, samples, scores, columns)
        groups = consecutive_groups(columns.get("group") or [sample.group for sample in samples])

        def serialize(group: list[int]) -> str:
            return group_text(self.run.run_dir, iteration, rows(group))

        # Together, the ranks also serialize the groups beyond the limit of rollouts/, whose images must not be kept.
        may_divide = self.run.ranks.world_size > 1 and not self.models.bundle.has_images
        is_divided = may_divide and self.config.logging.max_rollouts_mb > 0
        with serialized_by_ranks(serialize, groups) if is_divided else nullcontext(map(serialize, groups)) as texts:
            if self._rollout_log is not None:
                self._rollout_log.write(iteration, texts)
        if self.log is None:
            return
        self.models.log_inputs(samples)
        every = self.config.logging.log_samples_every
        if every and (iteration - 1) % every == 0:
            if not has_own_files:
                write_samples(self.run.run_dir, "iteration", iteration - 1, rows())
            show_samples(samples, columns, iteration, self.run, self.log)

    def _add_time(self, phase: str) -> None:
        """Add the time since the last lap to the line of metrics that is still to be written, if there is one.

        The perf/..._s of a line thus add up to the wall time since the line before, and to the growth of `seconds`.
        """
        state = self.state
        seconds = self.clock.split()
        if state.line is not None:
            state.seconds += seconds
            state.line[f"perf/{phase}_s"] = state.line.get(f"perf/{phase}_s", 0.0) + seconds
            state.line["seconds"] = round(state.seconds, 3)

    def _counters(self) -> dict[str, Any]:
        """The counters that every line of metrics.jsonl has."""
        state = self.state
        return {
            "step": state.iteration,
            "epoch": round(state.cursor / len(self.generator.prompts), 6),
            "num_tokens": state.tokens,
            "samples": state.episodes,
            "seconds": round(state.seconds, 3),
        }

    # --- evaluations

    def _generate_ahead(self, generate: GenerateAhead | None) -> None:
        """Generate the held-out responses together with the next batch, so that both wait for one longest response.

        A run that resumes after the evaluation does so too, since the other rows affect a batch's rounding and lag.
        """
        self.ahead = {}
        self.held_out_ahead = {}
        jobs = self.held_out.jobs
        if generate is None or not jobs or not self.config.generates_ahead:
            return
        if self.monitor.is_last or self.state.is_training or not self.monitor.is_scheduled(len(jobs)):
            return
        self.clock.lap("other")
        self.ahead = generate(jobs)
        self.held_out_ahead = {key: self.ahead.pop(key) for key in jobs}
        self.clock.lap("generate")

    def _seconds_ahead(self) -> float:
        """The next batch's part of the time of `_generate_ahead`, by its number of responses."""
        num_generated = len(self.ahead) + len(self.held_out_ahead)
        return self.clock.seconds["generate"] * len(self.ahead) / max(1, num_generated)

    def _evaluate_if_due(self) -> None:
        """Evaluate if it is time to, then log the last iteration. Raises StopRequested; may then be called again."""
        state = self.state
        if (self.eval_prompts or self.tax_meter is not None) and self.monitor.is_due(len(self.eval_prompts)):
            self.run.announce("evaluating")
            with restoring_generators(self.run.ranks.device):
                metrics = self.evaluate()
            self._note_evaluation(metrics)
            state.line = (state.line or {}) | self._counters() | metrics
            self._add_time("eval")
        if state.line is not None:
            if self.log is not None:
                self.log.write(state.line)
            state.line = None

    @record_function("evaluation")
    def evaluate(self) -> dict[str, float]:
        """Return the eval_... metrics of held-out prompts and text, the same on every rank. Raises StopRequested."""
        metrics = {}
        if self.eval_prompts:
            samples = list(self.held_out_ahead.values()) or self.held_out.generate()
            metrics = self.held_out.measure(samples, self.state)
            metrics |= self.reference_metrics(samples)
        if self.tax_meter is not None:
            metrics |= tax_metrics(self.tax_meter, self.models.policy, self.state.iteration)
        return metrics

    def reference_metrics(self, samples: Sequence[Sample]) -> dict[str, float]:
        """A stage's own metrics that compare the policy with its reference on held-out responses."""
        return {}

    def _note_evaluation(self, metrics: dict[str, float]) -> None:
        """Print an evaluation, check it for alarms, and save the weights if they may be needed."""
        state = self.state
        history = self.history
        if self.run.display is not None:
            show_evaluation(self.run.display, self.config.selection, state, metrics)
        self.monitor.check_evaluation(metrics, self._save_weights)
        if state.iteration in (history.best_step, history.eligible_step):
            history.eligible_probe = self._measure_probe() if history.probe else []
        if state.iteration == history.best_step:
            history.best_probe = history.eligible_probe

    def _save_weights(self, other_step: int | None) -> None:
        self.checkpointer.keep_weights(self.checkpointer.policy_weights, self.state.iteration, other_step)

    # --- the end

    def interrupted(self) -> dict[str, float]:
        return self.run.interrupted(f"iteration {self.state.iteration}")

    def finish(self, summary: Sequence[str]) -> dict[str, float]:
        """Choose the result, save the models, plot the metrics and close the manifest.

        Args:
            summary: Metrics of the result's iteration that the manifest also gets.

        Returns:
            The final metrics.
        """
        run = self.run
        state = self.state
        delivery = Delivery(self.models, state)
        metrics = delivery.metrics
        advice = stronger_run(self.config, length_in_iterations(self.config, self.run.requested), self._default_lr)
        run.stop_progress()
        with self.checkpointer.saving_on_failure():
            delivery.check(self._measure_probe, advice)
        policies = delivery.policies(self.checkpointer.load_weights)
        findings: list[str] = []

        def describe(written: list[str]) -> dict[str, Any]:
            update_stored_values(self.config, state, run.run_dir)
            run.show_results(metrics, summary, kept_step=delivery.kept_step)
            findings[:] = report_findings(run, delivery.outcome.iteration, state.iteration)
            return {"output": self.models.writers[POLICY].output(), "metrics": metrics, "selection": delivery.selection}

        written = self.checkpointer.finalize(
            self.models.outputs(policies),
            describe,
            outdated=FURTHER_POLICIES,
            keeps_final_state=self.config.models.keeps_final_state and not self.history.halted,
        )
        if run.ranks.is_main:
            delivery.show(written, findings)
        return metrics


def _require_agent_turns(samples: Sequence[Sample]) -> None:
    """Raise RunFailed if an agent got no turn for any of several prompts, since one bad row cannot explain that."""
    records = [sample.episode and sample.episode.agent for sample in samples]
    num_prompts = len({sample.prompt.row_number for sample in samples})
    if num_prompts > 1 and all(record and not (record.num_turns or record.failure) for record in records):
        raise RunFailed(
            f"environment.agent: every request of the first {len(samples)} episodes was rejected, so there is nothing"
            " to train on. The warning above gives the reason, and --dry-run checks your correction"
        )
