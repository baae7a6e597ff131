"""One run of a stage on this rank: terminal output, the manifest, checkpoints, best weights and the end."""

from __future__ import annotations

import json
import logging
import shutil
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any, Generic

import torch
import torch.distributed as dist
from safetensors.torch import load_file, save_file
from typing_extensions import TypeVar

from rlhf_cli.artifacts import PARTS, read_manifest, update_manifest
from rlhf_cli.data.render.clock import set_template_time
from rlhf_cli.environment.toolbox import with_environment_reward
from rlhf_cli.errors import CheckpointError, RlhfError, RunFailed
from rlhf_cli.files import check_space, directory_aside
from rlhf_cli.models.load import DownloadBar
from rlhf_cli.run.advice import SLOW_PATH, Alarm
from rlhf_cli.run.commands import command_name, next_commands
from rlhf_cli.run.derived import with_micro_batch
from rlhf_cli.run.edited_code import apply_code_changes
from rlhf_cli.run.lengths import resolve_run_lengths
from rlhf_cli.run.out_of_memory import Failures, record_failure
from rlhf_cli.run.revisions import with_commits
from rlhf_cli.runtime import checkpoint, manifest, zero_state
from rlhf_cli.runtime.checkpoint import WRITE_FAILURES, CheckpointPart, Parts, seed_everything
from rlhf_cli.runtime.distributed import (
    Ranks,
    any_rank,
    barrier,
    broadcast_object,
    from_main,
    gather_objects,
    init,
    out_of_memory,
)
from rlhf_cli.runtime.engine import Engine, gathered_state_dict
from rlhf_cli.runtime.output.metrics import Display, MetricsLog, ShownWarnings, read_metrics
from rlhf_cli.runtime.output.model_card import write_model_card
from rlhf_cli.runtime.output.plots import plot_run, plot_scores
from rlhf_cli.runtime.output.tables import summary_rows
from rlhf_cli.runtime.process import RankProcess, StopListener, StopRequested
from rlhf_cli.runtime.sequence_parallel import with_sequence_groups
from rlhf_cli.schema import RlConfig, StageConfig, SupervisedConfig, public, to_dict

ConfigT = TypeVar("ConfigT", bound=StageConfig, covariant=True, default=StageConfig)
TrainingConfig = SupervisedConfig | RlConfig

UNASKED_SECONDS = 1800.0  # between checkpoints where train.save_every=0 asks for none


def engine_part(engine: Engine) -> CheckpointPart:
    """Master weights and optimizer state of an engine."""
    write, read = partial(zero_state.export_state, engine), partial(zero_state.import_state, engine)
    return CheckpointPart(write, read, zero_state.state_bytes(engine))


@dataclass
class Run(Generic[ConfigT]):
    """A run as one rank sees it. display: the user's terminal, None on other ranks than 0;
    saved_at, unasked: when `save_unasked` last began, and whether it is at work; alarms: raised so far;
    edited_options: those whose Python files were edited after the state that the run has resumed from.

    Attributes:
        requested: The config before any unset option was replaced.
        memory_failures: Those that the memory plan has taken into account; None without a plan.
        tries_largest_pass: See run/model/trial.py.
    """

    config: ConfigT
    run_dir: Path
    ranks: Ranks
    watch: StopListener
    display: Display | None
    saved_at: float = field(default_factory=time.monotonic)
    unasked: bool = False
    alarms: list[Alarm] = field(default_factory=list)
    edited_options: list[str] = field(default_factory=list)
    requested: Any = None
    memory_failures: Failures | None = None
    tries_largest_pass: bool = False

    def say(self, text: str) -> None:
        """A line for the user, from rank 0."""
        if self.display is not None:
            self.display.say(text)

    def phase(self, text: str) -> None:
        """What goes on inside a long step, from rank 0."""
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

    def record_alarms(self, alarms: Iterable[Alarm]) -> None:
        """Store alarms in the manifest, for the summary and the report. The caller prints them."""
        self.alarms += alarms
        self.update_manifest(alarms=[alarm._asdict() for alarm in self.alarms])

    def warn(self, alarm: Alarm | None) -> None:
        """Print and store an alarm, if there is one."""
        self.record_alarms([] if alarm is None else [alarm])
        if alarm is not None:
            self.say(alarm.text)

    def warn_of_slow_path(self, message: str) -> None:
        """Report that a fast path failed its check."""
        self.warn(Alarm(SLOW_PATH, 0, message))

    def open_log(self: Run[TrainingConfig], step: int) -> MetricsLog | None:
        """metrics.jsonl and trackers, cut back to `step`; rank 0 only."""
        if not self.ranks.is_main:
            return None
        return MetricsLog(self.run_dir, self.config.logging, step, self.run_dir.name, to_dict(self.config), self.say)

    # --- stops and checkpoints

    def stop_requested(self) -> bool:
        """Whether any rank was asked to stop. All ranks call it."""
        return any_rank(bool(self.watch.requested))

    def raise_if_stop_requested(self) -> None:
        """Between the parts of something long, on all ranks. Raises StopRequested."""
        if self.stop_requested():
            raise StopRequested

    def newest_checkpoint(self) -> Path | None:
        """The newest undamaged one, the same answer on every rank."""
        return from_main(lambda: checkpoint.newest_valid(self.run_dir, self.say))

    def resume(self, state: Any, needs_best: bool = True) -> Path | None:
        """The checkpoint to go on from, None for a new run. state: of a new run; it becomes the one in the checkpoint.

        Raises CheckpointError when that is of other data, or when the best weights that it refers to are gone
        (needs_best).
        """
        path = self.newest_checkpoint()
        if path is None:
            if self.ranks.is_main and (lines := read_metrics(self.run_dir)) and lines[-1]["step"]:
                self.say(f"step {lines[-1]['step']} was reached, but there is no checkpoint; starting over")
            self.edited_options = apply_code_changes(self.run_dir, state, self.say)
            return None
        saved = saved_state(path)
        best = best_dir(self.run_dir, saved["best_step"] or 0)
        if needs_best and saved["best_step"] is not None and not best.is_dir():
            raise CheckpointError(
                f"{path} refers to the best weights so far in {best}, which is missing; restore it, or remove {path}"
            )
        if saved["data_digest"] != state.data_digest:
            raise CheckpointError(
                f"the data has changed since {self.run_dir} was started; restore it, or use another run_dir"
            )
        vars(state).update(saved)
        self.edited_options = apply_code_changes(self.run_dir, state, self.say)
        return path

    def save_checkpoint(self: Run[TrainingConfig], state: Any, parts: Parts) -> None:
        """Write checkpoints/step_<state.number>; all ranks call it. state: a dataclass of JSON values with a number,
        which never falls, and a best_step, whose weights are kept."""
        keep = 1 if self.unasked else self.config.train.keep_checkpoints
        checkpoint.save(self.run_dir, state.number, self.ranks, parts, asdict(state), keep, self.unasked)
        if self.ranks.is_main:
            prune_best(self.run_dir)

    @property
    def is_unsaved(self) -> bool:
        """Whether it is time for `save_unasked`; only rank 0 knows."""
        return self.ranks.is_main and time.monotonic() > self.saved_at + UNASKED_SECONDS

    def save_unasked(self, save: Callable[[], None]) -> None:
        """Where train.save_every=0 asks for no checkpoints: one each half hour, since a kill would lose everything.
        It goes when the run is complete. Where it finds no room, the run goes on. All ranks call it."""
        self.unasked, self.saved_at = True, time.monotonic()
        try:
            save()
        except RunFailed as error:
            self.say(f"warning: {error}; training continues, but progress since the last checkpoint is unsaved")
        self.unasked = False

    def load_checkpoint(self: Run[TrainingConfig], path: Path, parts: Parts) -> bool:
        """Put optimizers, averages and random generators back; all ranks call it. Returns whether the generators go on
        where they were, which they cannot on another number of ranks."""
        generators_go_on = checkpoint.load(path, parts, self.ranks, self.config.train.seed)
        self.say(f"resumed from {path.name}")
        return generators_go_on

    def save_best(self, engine: Engine, step: int, only_trainable: bool, is_optional: bool = False) -> bool:
        """Keep the weights of this step. Older ones go when no checkpoint refers to them any more.

        Args:
            is_optional: If they cannot be written, warn and return False on all ranks.
        """
        weights = gathered_state_dict(engine, only_trainable=only_trainable)
        is_saved = True
        if self.ranks.is_main:
            try:
                check_space(self.run_dir, sum(t.nbytes for t in weights.values()), "the best weights so far")
                names = {tensor.data_ptr(): name for name, tensor in weights.items()}  # tied embeddings: one is enough
                with directory_aside(best_dir(self.run_dir, step)) as aside:
                    save_file({name: weights[name] for name in names.values()}, aside / "weights.safetensors")
                prune_best(self.run_dir, newest=step)
            except WRITE_FAILURES as error:
                if not is_optional:
                    raise
                self.say(f"warning: {error}. Training continues, but cannot return to the policy of iteration {step}")
                is_saved = False
        return bool(broadcast_object(is_saved))

    def load_best(self, step: int) -> dict[str, torch.Tensor]:
        """What save_best kept; {} on other ranks than 0."""
        return load_file(best_dir(self.run_dir, step) / "weights.safetensors") if self.ranks.is_main else {}

    # --- the end

    @contextmanager
    def checkpoint_on_failure(
        self: Run[TrainingConfig], state: Any, parts: Parts, failures: type[Exception] | tuple[type[Exception], ...]
    ) -> Iterator[None]:
        """Around the work after the last step. Where it fails on one rank (after its collectives), all ranks save a
        checkpoint for the same command to go on from, and raise RunFailed."""
        failure, text = None, None
        try:
            yield
        except failures as error:
            failure = error
            text = str(error) if isinstance(error, WRITE_FAILURES) else f"{type(error).__name__}: {error}"
        texts = [text for text in gather_objects(text) if text is not None]
        if not texts:
            return
        begin = f"training finished, but its results could not be written: {texts[0]}."
        try:
            newest = self.newest_checkpoint()
            if newest is None or int(newest.name.removeprefix("step_")) != state.number:
                self.save_checkpoint(state, parts)
        except RlhfError as error:
            raise RunFailed(f"{begin} Saving a checkpoint also failed: {error}") from failure
        raise RunFailed(
            f"{begin} A checkpoint of the last step is kept, and the same command resumes from it"
        ) from failure

    def show_results(
        self,
        metrics: dict[str, float],
        summary: Sequence[str],
        evaluation: Mapping[str, Any] = {},
        kept_step: int | None = None,
    ) -> None:
        """Draw the curves and print `metrics`, to which the newest logged values of those in `summary` are added.
        evaluation: see Objective.conclude; kept_step: of the saved model, after which only perf/ values count.
        Rank 0 only."""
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
        plots = [plot_run(self.run_dir, self.config.stage, lines, command, sources)]
        plots += [plot_scores(self.run_dir, dict(evaluation))] if "histogram" in evaluation else []
        self.display.stop()
        for table in evaluation.get("tables", ()):
            self.display.table(*table)
        logged = dict(_first_alarms(lines))
        rows = [("alarm", f"{name}, first after iteration {step}") for name, step in logged.items()]
        rows += [("warning", alarm.name.replace("_", " ")) for alarm in self.alarms if alarm.name not in logged]
        rows += [*summary_rows(metrics), ("model", str(self.run_dir / "model"))]
        rows += [("plot", str(path)) for path in plots if path is not None]
        self.display.table(f"rlhf {command}", rows)

    def show_next_steps(self: Run[TrainingConfig], alarms: Sequence[Alarm], samples: Sequence[str] = ()) -> None:
        """End the output of a complete run: lines with samples, alarms about the result, and commands to run next."""
        if not self.ranks.is_main:
            return
        for line in samples:
            self.say(line)
        for alarm in alarms:
            self.say(f"\n{alarm.text}")
        self.say("\nnext:")
        commands = next_commands(self.config, self.run_dir, read_manifest(self.run_dir))
        width = max(len(command.purpose) for command in commands) + 1
        for command in commands:
            self.say(f"  {command.purpose + ':':<{width}}  {command.line}")

    def finish_rows(self, kind: str, path: str, write: Callable[[], dict[str, float]]) -> dict[str, float]:
        """End a stage without checkpoints that makes a file of rows: rank 0 is to `write` it. Returns the metrics that
        it gives, which are also shown and in the manifest. What is kept for another start goes."""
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
        """Take the bar away and close the manifest, when every rank has come this far."""
        if self.display is not None:
            self.display.stop()
        barrier()
        if self.ranks.is_main:
            if manifest_changes.get("status") == "complete":
                write_model_card(self.run_dir, read_manifest(self.run_dir) | manifest_changes, self.say)
            update_manifest(self.run_dir, **manifest_changes)
            train = getattr(self.config, "train", None)
            if manifest_changes.get("status") == "complete" and train is not None and not train.save_every:
                checkpoint.remove_all(self.run_dir)  # nobody has asked for them
            prune_best(self.run_dir)  # not before: a checkpoint of a failure would refer to them

    def interrupted(self, done: str) -> dict[str, float]:
        """End a run that was asked to stop, whose checkpoint is written. done: such as "step 12"."""
        self.say(f"interrupted after {done}; run the same command to resume")
        self.close(status="interrupted")
        return {}


def _first_alarms(lines: Sequence[Mapping[str, Any]]) -> list[tuple[str, int]]:
    """Each alarm in these lines of metrics.jsonl, with the iteration that first raised it."""
    first: dict[str, int] = {}
    for line in lines:
        for key, raised in line.items():
            if key.startswith("alarm/") and raised:
                first.setdefault(key.removeprefix("alarm/"), line["step"])
    return sorted(first.items())


def as_rank(work: Callable[[ConfigT, Run[ConfigT]], object]) -> Callable[[Any, Path, RankProcess], None]:
    """The `run` of a stage whose ranks work together: join the others, do the work, leave them."""

    def run(config: Any, run_dir: Path, process: RankProcess) -> None:
        opened = open_run(config, run_dir, process, init(config.launch.timeout))
        try:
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
    """Seed this rank and start the manifest. config: of any stage."""
    trains = hasattr(config, "train")
    seed_everything(config.train.seed if trains else 0, ranks.rank)
    if trains:
        ranks = with_sequence_groups(ranks, config.train.sequence_parallel)
    display = Display(process.terminal, config.logging.progress, command_name(config)) if ranks.is_main else None
    if display is not None:
        DownloadBar.terminal = process.terminal if config.logging.progress != "none" else None
        logging.getLogger("rlhf_cli").handlers = [ShownWarnings(display)]
        manifest.begin(run_dir, to_dict(config), ranks.world_size)
    template_time = broadcast_object(read_manifest(run_dir)["template_time"] if ranks.is_main else "")
    set_template_time(datetime.fromisoformat(template_time))
    run = Run(with_commits(config, run_dir, ranks), run_dir, ranks, process.watch, display, requested=config)
    run.config = resolve_run_lengths(run.config, run_dir, run.say)
    if isinstance(config, RlConfig):  # a supervised stage has to wait for its data
        run.config = with_micro_batch(run.config, ranks.world_size)
    if hasattr(config, "environment") and hasattr(config, "reward"):
        run.config = with_environment_reward(run.config)
    return run


def saved_state(path: Path) -> dict[str, Any]:
    return json.loads((path / checkpoint.LOOP_STATE).read_text(encoding="utf-8"))["loop"]


def best_dir(run_dir: Path, step: int) -> Path:
    """Where the weights of the best evaluation are kept while the run goes on."""
    return run_dir / "checkpoints" / f"best_{step:08d}"


def prune_best(run_dir: Path, newest: int | None = None) -> None:
    """Remove best weights that no checkpoint refers to, and half-written ones. newest: those of this step stay, too.

    A finished run keeps those that its checkpoints need: it may be killed before it is known to be finished, or grow.
    """
    root = run_dir / checkpoint.DIRECTORY
    needed = set() if newest is None else {best_dir(run_dir, newest)}
    for path in root.glob("step_*"):
        with suppress(FileNotFoundError, ValueError):  # a damaged checkpoint needs nothing: no run goes on from it
            needed.add(best_dir(run_dir, saved_state(path)["best_step"] or 0))
    for path in [*root.glob("best_*"), *root.glob(".best_*")]:
        if path not in needed:
            shutil.rmtree(path)
