"""One run of a stage on this rank: terminal output, the manifest, checkpoints, best weights and closing lines."""

from __future__ import annotations

import json
import shutil
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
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

from rlhf_cli import notices
from rlhf_cli.data.render.clock import set_template_time
from rlhf_cli.environment.toolbox import with_environment_reward
from rlhf_cli.errors import CheckpointError, RlhfError, RunFailed
from rlhf_cli.files import check_space, directory_aside
from rlhf_cli.models.load import DownloadBar
from rlhf_cli.notices import Notice, notify
from rlhf_cli.run.commands import command_name, next_commands
from rlhf_cli.run.derived import with_micro_batch
from rlhf_cli.run.edited_code import apply_code_changes, read_code
from rlhf_cli.run.lengths import resolve_run_lengths
from rlhf_cli.run.model.branch import inherit_choices
from rlhf_cli.run.moments import resolve_moments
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
from rlhf_cli.runtime.output.closing import show_closing
from rlhf_cli.runtime.output.display import Display
from rlhf_cli.runtime.output.metrics import MetricsLog, read_metrics
from rlhf_cli.runtime.output.model_card import write_model_card
from rlhf_cli.runtime.output.plots import plot_run, plot_scores
from rlhf_cli.runtime.output.tables import summary_rows
from rlhf_cli.runtime.process import RankProcess, StopListener, StopRequested, rank_log
from rlhf_cli.runtime.sequence_parallel import with_sequence_groups
from rlhf_cli.schema import RlConfig, StageConfig, SupervisedConfig, public, to_dict
from rlhf_cli.schema.options import Unset
from rlhf_cli.store.layout import PARTS
from rlhf_cli.store.manifest import read_manifest, update_manifest
from rlhf_cli.user_code.pinned import pin

ConfigT = TypeVar("ConfigT", bound=StageConfig, covariant=True, default=StageConfig)
TrainingConfig = SupervisedConfig | RlConfig

AUTOSAVE_SECONDS = 1800.0  # the least between fallback checkpoints
UNSAVED = "training continues, but progress since the last checkpoint is unsaved"


def engine_part(engine: Engine, with_moments: bool = True) -> CheckpointPart:
    """Return the checkpoint part for an engine's master weights and optimizer state."""
    write = partial(zero_state.export_state, engine, with_moments=with_moments)
    read = partial(zero_state.import_state, engine)
    return CheckpointPart(write, read, zero_state.state_bytes(engine, with_moments))


@dataclass
class Run(Generic[ConfigT]):
    """A run as one rank sees it.

    Attributes:
        display: The user's terminal; None except on rank 0.
        last_autosave_time, save_seconds: When the last attempt at a checkpoint ended, and how long it took.
        holds_best: `save_best` leaves the weights in CPU memory, until a checkpoint refers to them.
        held_weights: Those weights, by step; see `zero_state.hold_weights`.
        edited_options: Options whose Python files were edited after the state that the run has resumed from.
        requested: The config before any unset option was replaced.
        memory_failures: Those that the memory plan has taken into account; None without a plan.
        tries_largest_pass: See run/model/trial.py.
    """

    config: ConfigT
    run_dir: Path
    ranks: Ranks
    watch: StopListener
    display: Display | None
    last_autosave_time: float = field(default_factory=time.monotonic)
    save_seconds: float = 0.0
    holds_best: bool = False
    held_weights: dict[int, Callable[[], dict[str, torch.Tensor]]] = field(default_factory=dict)
    is_autosaving: bool = False
    edited_options: list[str] = field(default_factory=list)
    requested: Any = None
    memory_failures: Failures | None = None
    tries_largest_pass: bool = False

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
        return MetricsLog(self.run_dir, self.config.logging, step, self.run_dir.name, to_dict(self.config))

    # --- stops and checkpoints

    def stop_requested(self) -> bool:
        """Return whether any rank was asked to stop. All ranks call it."""
        notices.handler.collect()
        return any_rank(bool(self.watch.requested))

    def raise_if_stop_requested(self) -> None:
        """Raise StopRequested if any rank was asked to stop. All ranks call it."""
        if self.stop_requested():
            raise StopRequested

    def newest_checkpoint(self) -> Path | None:
        """Return the newest valid checkpoint, the same on every rank."""
        return from_main(lambda: checkpoint.newest_valid(self.run_dir))

    def resume(self, state: Any, needs_best: bool = True) -> Path | None:
        """Load the state and the notices of the newest checkpoint, and return its path; None for a new run.

        Args:
            state: That of a new run. It is updated in place.
            needs_best: Require the best weights that the checkpoint refers to.

        Raises:
            CheckpointError: The data has changed, or the best weights are missing.
        """
        path = self.newest_checkpoint()
        if path is None:
            if self.ranks.is_main and (lines := read_metrics(self.run_dir)) and lines[-1]["step"]:
                notify("started_over", f"step {lines[-1]['step']} was reached without a checkpoint; starting over")
            self.edited_options = apply_code_changes(self.run_dir, state, self.say)
            return None
        saved = saved_state(path)
        for best in (best_dir(self.run_dir, step) for step in _kept_steps(saved) if needs_best):
            if not best.is_dir():
                problem = f"{path} refers to the best weights so far in {best}, which is missing"
                raise CheckpointError(f"{problem}; restore it, or remove {path}")
        if saved["data_digest"] != state.data_digest:
            raise CheckpointError(
                f"the data has changed since {self.run_dir} was started; restore it, or use another run_dir"
            )
        earlier = [Notice(*stored) for stored in saved.pop("alarms", [])]
        notices.handler.restore(notice for notice in earlier if notice.kind.lifetime != notices.CHECK)
        notices.handler.save()
        vars(state).update(saved)
        self.edited_options = apply_code_changes(self.run_dir, state, self.say)
        return path

    def save_checkpoint(self: Run[TrainingConfig], state: Any, parts: Parts) -> None:
        """Write checkpoints/step_<state.number>, with the notices so far. All ranks call it.

        Args:
            state: A dataclass of JSON values. Its `number` never falls, and the weights of its `best_step` are kept.
        """
        notices.handler.collect()
        saved = asdict(state) | {"alarms": notices.handler.notices}
        keep = 1 if self.is_autosaving else self.config.train.keep_checkpoints
        began = time.monotonic()
        try:
            for step in list(self.held_weights):
                with checkpoint.failing_together():
                    self._write_best(self.held_weights[step](), step, *_kept_steps(saved))
                del self.held_weights[step]
            checkpoint.save(self.run_dir, state.number, self.ranks, parts, saved, keep, self.is_autosaving)
            if self.ranks.is_main:
                prune_best(self.run_dir)
        finally:
            self.last_autosave_time = time.monotonic()
            self.save_seconds = self.last_autosave_time - began

    @property
    def is_autosave_due(self: Run[TrainingConfig]) -> bool:
        """Whether enough time has passed since the last checkpoint; always False except on rank 0."""
        save_every = self.config.train.save_every
        seconds = 0.0 if save_every else AUTOSAVE_SECONDS
        if isinstance(save_every, Unset):
            seconds = max(seconds, checkpoint.spacing_seconds(self.save_seconds))
        return self.ranks.is_main and time.monotonic() >= self.last_autosave_time + seconds

    def autosave(self, save: Callable[[], None], subject: str = "checkpoint", consequence: str = UNSAVED) -> None:
        """Save the fallback checkpoint of a run without an interval, or warn if that fails. All ranks call it."""
        self.is_autosaving = True
        try:
            save()
        except RunFailed as error:
            notify("write_failed", f"{error}; {consequence}", subject=subject)
        self.is_autosaving = False

    def load_checkpoint(self: Run[TrainingConfig], path: Path, parts: Parts) -> bool:
        """Restore optimizers, averages and random generators. All ranks call it.

        Returns:
            Whether the generators were restored, which needs the same number of ranks.
        """
        has_generators = checkpoint.load(path, parts, self.ranks, self.config.train.seed)
        self.say(f"resumed from {path.name}")
        return has_generators

    def save_best(
        self, engine: Engine, step: int, only_trainable: bool, is_optional: bool = False, other_step: int | None = None
    ) -> bool:
        """Save this step's weights as the best, and remove older ones that no checkpoint refers to.

        Args:
            is_optional: If they cannot be written, warn and return False on all ranks.
            other_step: An earlier step whose weights are still needed.
        """
        if self.holds_best:
            self.held_weights = {kept: held for kept, held in self.held_weights.items() if kept == other_step}
            self.held_weights[step] = zero_state.hold_weights(engine)
            return True
        is_saved = True
        weights = gathered_state_dict(engine, only_trainable=only_trainable)
        try:
            self._write_best(weights, step, other_step)
        except WRITE_FAILURES as error:
            if not is_optional:
                raise
            consequence = f"Training continues, but cannot return to the policy of iteration {step}"
            notify("write_failed", f"{error}. {consequence}", step=step, subject="best weights")
            is_saved = False
        return bool(broadcast_object(is_saved))

    def _write_best(self, weights: Mapping[str, torch.Tensor], step: int, *other_steps: int | None) -> None:
        if self.ranks.is_main:
            check_space(self.run_dir, sum(t.nbytes for t in weights.values()), "the best weights so far")
            names = {tensor.data_ptr(): name for name, tensor in weights.items()}  # tied embeddings: one is enough
            with directory_aside(best_dir(self.run_dir, step)) as aside:
                save_file({name: weights[name] for name in names.values()}, aside / "weights.safetensors")
            prune_best(self.run_dir, step, *other_steps)

    def load_best(self, step: int) -> dict[str, torch.Tensor]:
        """Load the weights of `save_best`. Returns {} except on rank 0. With `holds_best`, all ranks call it."""
        if step in self.held_weights:
            return self.held_weights[step]()
        return load_file(best_dir(self.run_dir, step) / "weights.safetensors") if self.ranks.is_main else {}

    # --- the end

    @contextmanager
    def checkpoint_on_failure(
        self: Run[TrainingConfig], state: Any, parts: Parts, failures: type[Exception] | tuple[type[Exception], ...]
    ) -> Iterator[None]:
        """Save a checkpoint and raise RunFailed on all ranks, if the body fails on any after its last collective."""
        failure = None
        text = None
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
        plots = [plot_run(self.run_dir, self.config.stage, lines, command, sources)]
        plots += [plot_scores(self.run_dir, dict(evaluation))] if "histogram" in evaluation else []
        self.display.stop()
        for table in evaluation.get("tables", ()):
            self.display.table(table[0], table[1], is_detail=True)
        rows = [*summary_rows(metrics), ("model", str(self.run_dir / "model"))]
        rows += [("plot", str(path)) for path in plots if path is not None]
        self.display.table(f"rlhf {command}", rows, is_detail=True)

    def show_closing_lines(self: Run[TrainingConfig], result: Sequence[str], extras: Sequence[str]) -> None:
        """End the output of a complete run; see `show_closing`."""
        if self.display is not None:
            commands = next_commands(self.config, self.run_dir, read_manifest(self.run_dir))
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

    def close(self, keeps_best: bool = False, **manifest_changes: Any) -> None:
        """Stop the progress bar, wait for all ranks, and write the model card and the final manifest.

        Args:
            keeps_best: The caller is about to save a checkpoint that refers to the best weights.
        """
        self.stop_progress()
        barrier()
        if not self.ranks.is_main:
            return
        notices.handler.collect()
        notices.handler.save()
        is_complete = manifest_changes.get("status") == "complete"
        if is_complete:
            write_model_card(self.run_dir, read_manifest(self.run_dir) | manifest_changes)
        update_manifest(self.run_dir, **manifest_changes)
        train = getattr(self.config, "train", None)
        if is_complete and train is None:
            for notice in notices.affecting_result(notices.handler.notices):
                self.say(f"\n{notice.recap}")
        elif is_complete and train is not None and not train.save_every:
            checkpoint.remove_all(self.run_dir)  # they are autosaves
        if not keeps_best:
            prune_best(self.run_dir)  # not before: a checkpoint of a failure would refer to them

    def interrupted(self, done: str) -> dict[str, float]:
        """End an interrupted run whose progress is saved. `done` describes it, such as "step 12"."""
        self.say(f"interrupted after {done}; run the same command to resume")
        self.close(status="interrupted")
        return {}


def as_rank(work: Callable[[ConfigT, Run[ConfigT]], object]) -> Callable[[Any, Path, RankProcess], None]:
    """Wrap a stage's work in the setup and teardown of the process group."""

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
    """Seed this rank, and start the manifest and the handling of notices."""
    trains = hasattr(config, "train")
    seed_everything(config.train.seed if trains else 0, ranks.rank)
    if trains:
        ranks = with_sequence_groups(ranks, config.train.sequence_parallel)
    display = None
    if ranks.is_main:
        display = Display(process.terminal, config.logging.progress, command_name(config), config.logging.verbose)
        DownloadBar.terminal = process.terminal if config.logging.progress != "none" else None
        manifest.begin(run_dir, to_dict(config), ranks.world_size)
        if isinstance(config, RlConfig) and config.models.continued_run is not None:
            inherit_choices(run_dir, Path(config.models.continued_run).expanduser())
        notices.install(manifest.notice_handler(run_dir, display.say))
    else:
        notices.install(notices.Handler(None, run_dir))
    pin(from_main(lambda: read_code(run_dir)))
    template_time = broadcast_object(read_manifest(run_dir)["template_time"] if ranks.is_main else "")
    set_template_time(datetime.fromisoformat(template_time))
    run = Run(with_commits(config, run_dir, ranks), run_dir, ranks, process.watch, display, requested=config)
    run.config = resolve_run_lengths(run.config, run_dir, run.say)
    if isinstance(config, RlConfig):  # a supervised stage has to wait for its data
        run.config = with_micro_batch(run.config, ranks.world_size)
    if hasattr(config, "environment") and hasattr(config, "reward"):
        run.config = with_environment_reward(run.config)
    if isinstance(config, RlConfig):
        run.config = resolve_moments(run.config, run.say, run_dir if ranks.is_main else None)
    return run


def saved_state(path: Path) -> dict[str, Any]:
    return json.loads((path / checkpoint.LOOP_STATE).read_text(encoding="utf-8"))["loop"]


def best_dir(run_dir: Path, step: int) -> Path:
    """Return the directory that holds the weights of the best evaluation during training."""
    return run_dir / "checkpoints" / f"best_{step:08d}"


def _kept_steps(saved: Mapping[str, Any]) -> list[int]:
    """The steps whose weights a checkpoint's state refers to."""
    return [saved[name] for name in ("best_step", "sound_step") if saved.get(name) is not None]


def prune_best(run_dir: Path, *steps: int | None) -> None:
    """Remove partly written best weights, and those that neither a checkpoint nor one of `steps` refers to.

    A finished run keeps those that its checkpoints need: it may be killed before it is complete, or extended.
    """
    root = run_dir / checkpoint.DIRECTORY
    needed = {best_dir(run_dir, step) for step in steps if step is not None}
    for path in root.glob("step_*"):
        with suppress(FileNotFoundError, ValueError):  # no run resumes from a corrupt checkpoint
            needed |= {best_dir(run_dir, step) for step in _kept_steps(saved_state(path))}
    for path in [*root.glob("best_*"), *root.glob(".best_*")]:
        if path not in needed:
            shutil.rmtree(path)
