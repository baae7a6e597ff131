"""One run of a stage on this rank: terminal output, the manifest, stop requests and closing lines."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any, Generic, TypeVar

import torch.distributed as dist

from rlhf_cli.common import notices
from rlhf_cli.common.notices import notify
from rlhf_cli.common.stage_prefix import with_stage
from rlhf_cli.common.user_code.pinned import pin
from rlhf_cli.data.render.clock import set_template_time
from rlhf_cli.data.token_budget import TokenBudget
from rlhf_cli.distributed.checkpoint import seed_everything
from rlhf_cli.distributed.cuda_errors import advising_on_cuda_errors
from rlhf_cli.distributed.process import RankProcess, StopListener, StopRequested, rank_log
from rlhf_cli.distributed.ranks import Ranks, any_rank, barrier, broadcast_object, from_main, init, out_of_memory
from rlhf_cli.distributed.sequence_parallel import with_sequence_groups
from rlhf_cli.models.load import DownloadBar
from rlhf_cli.models.recomputation import PlannedRecomputation
from rlhf_cli.ops.fast_paths import fast_paths
from rlhf_cli.options.automatic.block import Lines, format_block, printed, shown_values
from rlhf_cli.options.automatic.composed import read_chosen
from rlhf_cli.options.automatic.resolver import Resolver
from rlhf_cli.options.automatic.rule import Facts, Phase
from rlhf_cli.options.automatic.table import rules_of
from rlhf_cli.options.schema import RlConfig, StageConfig, SupervisedConfig, public, to_dict
from rlhf_cli.options.schema.edits import frozen, with_options
from rlhf_cli.reporting.closing import describe_defaults, name_warnings, show_closing
from rlhf_cli.reporting.display import Display
from rlhf_cli.reporting.metrics import MetricsLog, read_metrics
from rlhf_cli.reporting.model_card import write_model_card
from rlhf_cli.reporting.plots import plot_run, plot_scores
from rlhf_cli.reporting.tables import summary_rows
from rlhf_cli.runs import manifest
from rlhf_cli.runs.comparison import require_resumable
from rlhf_cli.runs.stored_run import StoredRun
from rlhf_cli.store.layout import PARTS
from rlhf_cli.store.manifest import read_manifest, update_manifest
from rlhf_cli.training.run.automatic import (
    TITLE,
    apply_phase,
    check_given_length,
    read_history,
    start_facts,
    with_all_rewards,
)
from rlhf_cli.training.run.commands import command_name, next_commands
from rlhf_cli.training.run.edited_code import read_code
from rlhf_cli.training.run.out_of_memory import Failures, record_failure
from rlhf_cli.training.run.revisions import inherit_commits, with_commits

TrainingConfig = SupervisedConfig | RlConfig
# A type parameter cannot be declared covariant, and mypy would infer that it is not, since `config` is assigned.
ConfigT = TypeVar("ConfigT", bound=StageConfig, covariant=True, default=StageConfig)


@dataclass
class Run(Generic[ConfigT]):
    """A run as one rank sees it.

    Attributes:
        config: Frozen. Only `resolve` replaces it.
        display: The user's terminal; None except on rank 0.
        edited_options: Options whose Python files or meaning changed after the state that the run has resumed from.
        requested: The config before any unset option was replaced.
        memory_failures: Those that the memory plan has taken into account; None without a plan.
        tries_largest_pass: See training/run/model/trial.py.
        budget, recomputation: From the memory plan; None if passes are counted in rows, or all recompute alike.
        automatic: Chooses the values of unset options; `open_run` sets it.
    """

    config: ConfigT
    run_dir: Path
    ranks: Ranks
    watch: StopListener
    display: Display | None
    edited_options: list[str] = field(default_factory=list)
    requested: Any = None
    memory_failures: Failures | None = None
    tries_largest_pass: bool = False
    budget: TokenBudget | None = None
    recomputation: PlannedRecomputation | None = None
    automatic: Resolver = field(init=False)
    _shown: Lines = field(init=False, default_factory=dict)

    def resolve(self, phase: Phase, facts: Facts, planned: Any = None) -> ConfigT:
        """Choose and store the automatic values of a phase, and return the new `config`. All ranks call it.

        Args:
            planned: `config` with the memory plan and the iterations of train.epochs.
        """
        if phase in (Phase.START, Phase.DATA):  # these facts come from files, which one rank reads for all
            facts = {fact: partial(from_main, supply) for fact, supply in facts.items()}
        self.config = frozen(apply_phase(self.automatic, phase, planned or self.config, facts))
        self.automatic.measure_sizes()
        self.update_manifest(**self.automatic.record.manifest_entries)
        if phase not in (Phase.START, Phase.DATA):
            self._show_new_values()
        return self.config

    def _show_new_values(self) -> None:
        lines = self.automatic.block()
        new = {name: line for name, line in lines.items() if line != self._shown.get(name)}
        title = "measured values" if self._shown else TITLE
        if tuned := printed(new):
            self.say(format_block(title if self._shown else f"{title} (the log has all)", tuned, with_stage))
        if others := {name: line for name, line in new.items() if name not in tuned}:
            self.detail(format_block(f"other {title}", others, with_stage))
        self._shown = lines

    def say(self, text: str) -> None:
        """Print a line on rank 0."""
        if self.display is not None:
            self.display.say(text)

    def detail(self, text: str) -> None:
        """Log a line on rank 0, and print it only with logging.verbose."""
        if self.display is not None:
            self.display.detail(text)

    def phase(self, text: str) -> None:
        """Show the progress within a long step, on rank 0."""
        if self.display is not None:
            self.display.phase(text)

    def announce(self, text: str) -> None:
        """Name a phase that may take long, from rank 0."""
        if self.display is not None:
            self.display.announce(text)

    def stop_progress(self) -> None:
        if self.display is not None:
            self.display.stop()

    def update_manifest(self, **changes: Any) -> None:
        if self.ranks.is_main:
            update_manifest(self.run_dir, **changes)

    def open_log(self: Run[TrainingConfig], step: int) -> MetricsLog | None:
        """Open the trackers and metrics.jsonl, without its lines after `step`. Returns None except on rank 0."""
        if not self.ranks.is_main:
            return None
        values = to_dict(self.config)
        shown = shown_values(self.automatic.record.lines)
        # The restated KL coefficient is not among these, since it does not go with the config's normalization.
        keys = [key for rule in rules_of(self.config.stage, Phase.DATA) if rule.restates for key in rule.options]
        restated = {key: shown[key] for key in keys if key in shown}
        return MetricsLog(self.run_dir, self.config.logging, step, self.run_dir.name, with_options(values, restated))

    def stop_requested(self) -> bool:
        """Return whether any rank was asked to stop. All ranks call it."""
        notices.handler.collect()
        return any_rank(bool(self.watch.requested))

    def raise_if_stop_requested(self) -> None:
        """Raise StopRequested if any rank was asked to stop. All ranks call it."""
        if self.stop_requested():
            raise StopRequested

    def show_results(
        self,
        metrics: dict[str, float],
        summary: Sequence[str],
        evaluation: Mapping[str, Any] = {},
        kept_step: int | None = None,
    ) -> None:
        """Plot the curves and log the tables of results. Rank 0 only.

        Args:
            metrics: The final metrics. The newest logged values of the names in `summary` are added in place.
            evaluation: The result of `Objective.conclude`.
            kept_step: The step of the saved model. Of later steps, only perf/ metrics count.
        """
        assert self.display is not None
        lines = read_metrics(self.run_dir)
        newest = {
            name: value
            for line in lines
            for name, value in line.items()
            if kept_step is None or line["step"] <= kept_step or name.startswith("perf/")
        }
        metrics |= {name: newest[name] for name in summary if name in newest}
        command = command_name(self.config)
        sources = public(to_dict(self.config).get("reward", {}).get("sources", []))
        plots = []
        try:
            plots.append(plot_run(self.run_dir, self.config.stage, lines, command, sources))
            if "histogram" in evaluation:
                plots.append(plot_scores(self.run_dir, dict(evaluation)))
        except OSError as error:
            notify("write_failed", f"could not write a plot: {error}")
        self.display.stop()
        for table in evaluation.get("tables", ()):
            self.display.table(table[0], table[1], is_detail=True)
        rows = [*summary_rows(metrics), ("model", str(self.run_dir / "model"))]
        rows += [("plot", str(path)) for path in plots if path is not None]
        self.display.table(f"rlhf {command}", rows, is_detail=True)

    def show_closing_lines(self: Run[TrainingConfig], result: Sequence[str], extras: Sequence[str]) -> None:
        """End the output of a complete run; see `show_closing`."""
        if self.display is not None:
            finished = read_manifest(self.run_dir)
            commands = [] if finished.get("failure") else next_commands(self.config, self.run_dir, finished)
            if defaults := describe_defaults(finished):
                result = [*result, f"defaults of the saved chat template: {defaults}"]
            show_closing(self.display, result, extras, commands, rank_log(self.run_dir, 0))

    def finish_rows(self, kind: str, path: str, write: Callable[[], dict[str, float]]) -> dict[str, float]:
        """End a stage whose output is a file of rows. Rank 0 calls `write`, whose metrics all ranks return."""
        metrics: dict[str, float] = {}
        if self.display is not None:
            metrics = write()
            self.display.stop()
            rows = [*summary_rows(metrics), ("file", str(self.run_dir / path))]
            self.display.table(f"rlhf {self.config.stage}", rows)
        metrics = broadcast_object(metrics)
        output = {"kind": kind, "task": None, "path": path, "format": "jsonl"}
        self.close(status="complete", output=output, metrics=metrics)
        if self.ranks.is_main:
            shutil.rmtree(self.run_dir / PARTS)
        return metrics

    def close(self, **manifest_changes: Any) -> None:
        """Stop the progress bar, wait for all ranks, and record how the run has ended."""
        self.stop_progress()
        barrier()
        if self.ranks.is_main:
            self.record_end(**manifest_changes)

    def record_end(self, **manifest_changes: Any) -> None:
        """Write the model card and the final manifest, in which an unusable result fails the run. Rank 0 only."""
        notices.handler.collect()
        notices.handler.save()
        is_complete = manifest_changes.get("status") == "complete"
        if is_complete:
            write_model_card(self.run_dir, read_manifest(self.run_dir) | manifest_changes)
            if failure := notices.failure():
                manifest_changes |= {"status": "failed", "failure": failure}
        update_manifest(self.run_dir, **manifest_changes)
        if is_complete and not hasattr(self.config, "train"):
            new, earlier = notices.handler.closing_notices()
            for text in (*(notice.recap for notice in new), *name_warnings(earlier)):
                self.say(f"\n{text}")

    def interrupted(self, done: str) -> dict[str, float]:
        """End an interrupted run whose progress is saved. `done` describes it, such as "step 12"."""
        self.say(f"interrupted after {done}")
        self.close(status="interrupted")
        return {}


def as_rank[ConfigT: StageConfig](
    work: Callable[[ConfigT, Run[ConfigT]], object],
) -> Callable[[Any, Path, RankProcess], None]:
    """Wrap a stage's work in the setup and teardown of the process group."""

    def run(config: Any, run_dir: Path, process: RankProcess) -> None:
        opened = open_run(config, run_dir, process, init(config.launch.timeout))
        try:
            with advising_on_cuda_errors(rank_log(run_dir, process.rank)):
                work(opened.config, opened)
        except Exception as error:
            if isinstance(config, TrainingConfig) and (cause := out_of_memory(error)) is not None:
                raise record_failure(run_dir, opened.memory_failures, cause, process.rank) from error
            raise
        # Not after an error: then a rank must not wait for its peers, and the agent ends them.
        barrier()  # a rank that exits earlier can abort the others
        dist.destroy_process_group()

    return run


def open_run(config: Any, run_dir: Path, process: RankProcess, ranks: Ranks) -> Run[Any]:
    """Seed this rank, apply `fast_paths`, and start the manifest and the handling of notices."""
    fast_paths.are_on = config.fast_paths
    trains = hasattr(config, "train")
    seed_everything(config.train.seed if trains else 0, ranks.rank)
    if trains:
        ranks = with_sequence_groups(ranks, config.train.sequence_parallel)
    display = None
    if ranks.is_main:
        display = Display(
            process.terminal, config.logging.progress, command_name(config), config.logging.verbose, run_dir
        )
        DownloadBar.terminal = process.terminal if config.logging.progress != "none" else None
        require_resumable(StoredRun.open(run_dir), to_dict(config))
        manifest.begin(run_dir, to_dict(config), ranks.world_size)
        if isinstance(config, RlConfig) and config.models.continued_run is not None:
            inherit_commits(run_dir, Path(config.models.continued_run).expanduser())
        notices.install(manifest.notice_handler(run_dir, display.say))
    else:
        notices.install(notices.Handler(None, run_dir))
    pin(from_main(lambda: read_code(run_dir)))
    template_time = broadcast_object(read_manifest(run_dir)["template_time"] if ranks.is_main else "")
    set_template_time(datetime.fromisoformat(template_time))
    prepared = with_all_rewards(with_commits(config, run_dir, ranks))
    from_main(lambda: check_given_length(prepared))
    run = Run(prepared, run_dir, ranks, process.watch, display, requested=config)
    run.automatic = Resolver(config, **from_main(lambda: read_history(config, read_chosen(run_dir), run_dir)))
    run.resolve(Phase.START, start_facts(prepared))
    return run
