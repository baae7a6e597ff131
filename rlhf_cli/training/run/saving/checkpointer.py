"""The owner of a training run's checkpoints and kept weights, and of the order in which the run is completed.

1. Write model/. On a full disk, the run fails and tries to save a checkpoint of the last step.
2. Write the other models. One that does not fit is skipped, and so are steps 4 and 5.
3. Set the status to complete, or to failed if the result is unusable, which skips step 5. Later failures only warn.
4. Save the final state of PPO or GRPO, like an automatic checkpoint.
5. Delete the half-hourly checkpoint. Automatic checkpoints are deleted sooner if that makes space for a result.

A rank that runs out of GPU memory while the final weights are gathered cannot save any more, so the restart repeats the
training since the newest checkpoint.
"""

from __future__ import annotations

import logging
import shutil
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

import torch

from rlhf_cli.common import notices
from rlhf_cli.common.notices import Notice, notify
from rlhf_cli.common.presence import is_dir
from rlhf_cli.distributed import checkpoint
from rlhf_cli.distributed.checkpoint import WRITE_FAILURES, Parts
from rlhf_cli.distributed.ranks import any_rank, from_main, gather_objects
from rlhf_cli.errors import CheckpointError, RlhfError, RunFailed
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.store.history import note_history
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.run.edited_code import apply_code_changes
from rlhf_cli.training.run.model.writer import MODEL
from rlhf_cli.training.run.saving.contents import Output, Weights, WeightSource
from rlhf_cli.training.run.saving.kept_weights import KeptWeights, best_dir, kept_steps
from rlhf_cli.training.run.saving.schedule import Reason, has_fixed_interval, num_kept, save_reason, wait_seconds
from rlhf_cli.training.run.saving.space import free_space, leaves_space
from rlhf_cli.training.run.session import Run, TrainingConfig

log = logging.getLogger(__name__)


class Checkpointer:
    """Saves and restores a run. All ranks create it and call its methods together.

    A stage calls `restore`, builds its models and calls `attach`. It then calls `after_step` after every step, and ends
    with `after_training` and `finalize`.

    Args:
        state: The loop's state, a dataclass of JSON values. Its `number` names a checkpoint and never falls. The
            weights of its `best_step` and `eligible_step`, or those of its `history`, are kept.

    Attributes:
        resumed_from: The checkpoint that `restore` has found, if any.
    """

    def __init__(self, run: Run[TrainingConfig], state: Any):
        self.resumed_from: Path | None = None
        self._run = run
        self._state = state
        self._history = getattr(state, "history", state)
        self._save_every = run.config.train.save_every
        self._kept = KeptWeights(run.run_dir, run.ranks)
        self._parts: Callable[[], Parts] = dict
        self._result_bytes: Callable[[], int] = int
        self._is_saved = False  # whether the newest checkpoint is of the current step
        self._last_attempt_time = time.monotonic()
        self._wait_seconds = 0.0

    # --- the start

    def restore(self, needs_weights: bool = True) -> Path | None:
        """Load the loop's state and the notices from the newest checkpoint, and return its path; None for a new run.

        Args:
            needs_weights: Require the kept weights that the checkpoint refers to.

        Raises:
            CheckpointError: The data has changed, or kept weights are missing.
        """
        run = self._run
        path = from_main(lambda: checkpoint.newest_valid(run.run_dir))
        if path is not None:
            self._restore_state(path, needs_weights)
        elif run.ranks.is_main and (lines := read_metrics(run.run_dir)) and lines[-1]["step"]:
            notify("stale_file", f"step {lines[-1]['step']} was reached without a checkpoint; starting over")
        run.edited_options = apply_code_changes(run.run_dir, self._state, run.say)
        if run.ranks.is_main:
            self._date_rate_changes(int(path.name.removeprefix("step_")) if path else 0)
            note_history(run.run_dir)
        self.resumed_from = path
        self._is_saved = path is not None
        return path

    def _date_rate_changes(self, step: int) -> None:
        """Record that the current learning rates apply after `step` at the latest."""
        if changes := read_manifest(self._run.run_dir).get("rate_changes"):
            for change in changes:
                change["step"] = step if change["step"] is None else min(change["step"], step)
                log.info("%(option)s went from %(before)s to %(after)s after step %(step)s", change)
            self._run.update_manifest(rate_changes=changes)

    def _restore_state(self, path: Path, needs_weights: bool) -> None:
        run_dir = self._run.run_dir
        saved = checkpoint.saved_state(path)
        for step in kept_steps(saved):
            directory = best_dir(run_dir, step)
            if needs_weights and not is_dir(directory):
                problem = f"{path} refers to the best weights so far in {directory}, which is missing"
                raise CheckpointError(f"{problem}; restore it, or remove {path}")
        if saved["data_digest"] != self._state.data_digest:
            problem = f"the data has changed since {run_dir} was started"
            raise CheckpointError(f"{problem}; restore it, or use another run_dir")
        earlier = [Notice(*stored) for stored in saved.pop("alarms", [])]
        notices.handler.restore(notice for notice in earlier if notice.kind.lifetime != notices.CHECK)
        notices.handler.save()
        vars(self._history).update(saved.pop("history", {}))
        vars(self._state).update(saved)

    def attach(self, parts: Callable[[], Parts], result_bytes: Callable[[], int]) -> bool:
        """Register the contents of a checkpoint, and load them if the run resumes.

        Args:
            parts: Returns the directories of a checkpoint of the current state.
            result_bytes: Returns the disk space that the run's results may still need.

        Returns:
            False if the random generators could not be restored, because the number of ranks has changed.
        """
        run = self._run
        self._parts = parts
        self._result_bytes = result_bytes
        self._wait_seconds = wait_seconds(self._save_every, None, self._checkpoint_bytes())
        if self.resumed_from is None:
            return True
        has_generators = checkpoint.load(self.resumed_from, parts(), run.ranks, run.config.train.seed)
        run.say(f"resumed from {self.resumed_from.name}")
        return has_generators

    # --- checkpoints

    def after_step(self, step: int, is_last: bool = False, is_stopping: bool = False) -> None:
        """Save a checkpoint if one is due. Raises RunFailed if one that the user has requested cannot be written."""
        self._is_saved = False
        elapsed = time.monotonic() - self._last_attempt_time
        has_waited = any_rank(self._run.ranks.is_main and elapsed >= self._wait_seconds)
        reason = save_reason(self._save_every, step, is_last=is_last, is_stopping=is_stopping, has_waited=has_waited)
        if reason is Reason.REQUESTED:
            self._save(self._run.config.train.keep_checkpoints)
        elif reason is Reason.OPTIONAL:
            self._try_to_save("the run continues, but progress since the last checkpoint is unsaved")

    def after_training(self, has_changed: bool = False) -> None:
        """Save the last step if the run keeps its checkpoints, so that it can be extended.

        Args:
            has_changed: The state has changed since `after_step` in a way that an extended run might not repeat.
        """
        if self._save_every and (has_changed or not self._is_saved):
            self._try_to_save("an extended run would need an earlier checkpoint to resume from")

    def before_failure(self) -> None:
        """Save the progress of a run that is about to fail. A full disk only warns, so as not to hide the cause."""
        try:
            self._save(self._run.config.train.keep_checkpoints)
        except RunFailed as error:
            notify("write_failed", f"progress since the last checkpoint is unsaved: {error}")

    def _checkpoint_bytes(self) -> int:
        return sum(part.num_bytes for part in self._parts().values())

    def _kept_steps(self) -> set[int]:
        return kept_steps(vars(self._history))

    def _save(self, keep: int) -> None:
        """Write a checkpoint with the weights that it refers to, and delete all but the newest `keep`."""
        run = self._run
        notices.handler.collect()
        saved = asdict(self._state) | {"alarms": notices.handler.notices}
        began = time.monotonic()
        try:
            self._kept.write_held(self._kept_steps())
            checkpoint.save(run.run_dir, self._state.number, run.ranks, self._parts(), saved, keep)
            self._kept.release()
            self._is_saved = True
        finally:
            self._kept.prune(self._kept_steps())
            self._last_attempt_time = time.monotonic()
            seconds = self._last_attempt_time - began
            self._wait_seconds = wait_seconds(self._save_every, seconds, self._checkpoint_bytes())

    def _try_to_save(self, consequence: str, subject: str = "checkpoint") -> None:
        """Save an optional checkpoint, or warn."""
        keep = from_main(self._num_to_keep)
        if not keep:
            self._last_attempt_time = time.monotonic()
            size = f"{self._checkpoint_bytes() / 1e9:.3g} GB"
            problem = f"not enough disk space in {self._run.run_dir} for a checkpoint of {size} and a reserve"
            notify(
                "write_failed", f"{problem} of {self._reserved_bytes() / 1e9:.3g} GB; {consequence}", subject=subject
            )
            return
        try:
            self._save(keep)
        except RunFailed as error:
            notify("write_failed", f"{error}; {consequence}", subject=subject)

    def _reserved_bytes(self) -> int:
        """Return the space that an optional checkpoint must leave: for the results, or to save an interrupted run."""
        if has_fixed_interval(self._save_every):  # only its last checkpoint is optional
            return self._result_bytes()
        return max(self._result_bytes(), self._checkpoint_bytes())

    def _num_to_keep(self) -> int:
        """Return how many checkpoints can stay, including a new optional one; 0 if it does not fit. Rank 0 only."""
        most = num_kept(self._save_every, self._run.config.train.keep_checkpoints)
        fewest = most if has_fixed_interval(self._save_every) else 1
        num_bytes = self._checkpoint_bytes() + self._kept.held_bytes(self._kept_steps())
        for keep in range(most, fewest - 1, -1):
            if leaves_space(self._run.run_dir, self._state.number, keep, num_bytes, self._reserved_bytes()):
                return keep
        return 0

    # --- kept weights

    def keep_weights(self, source: WeightSource, step: int, other_step: int | None = None) -> None:
        """Keep this step's weights in place of earlier ones. Raises RunFailed rather than train on over the only copy.

        Args:
            other_step: An earlier step whose weights are still needed.
        """
        other_steps = kept_steps(vars(self._history) | {"best_step": other_step, "eligible_step": None})
        self._kept.keep(source, step, other_steps)

    def load_weights(self, step: int) -> Weights:
        """Return the kept weights of a step on rank 0, and {} on the others."""
        return self._kept.load(step)

    def save_models(self, outputs: Mapping[str, Output]) -> None:
        """Write models during training, by directory. Raises RunFailed if one cannot be written."""
        for name, output in outputs.items():
            weights = output.gather()
            with checkpoint.failing_together(f"{name}/"):
                if self._run.ranks.is_main:
                    output.write(self._run.run_dir / name, weights)

    # --- the end

    def finalize(
        self,
        outputs: Mapping[str, Output],
        describe: Callable[[list[str]], dict[str, Any]],
        outdated: Collection[str] = (),
        keeps_final_state: bool = False,
    ) -> list[str]:
        """Complete the run. The order of the steps lets the same command finish it after a failure or a kill in any.

        1. Write model/.
        2. Write the other models. One that cannot be written is skipped with a warning.
        3. Set the status to `complete`, or to `failed` for an unusable result. Nothing later changes it.
        4. Save the final state.
        5. Delete the checkpoints and weights that only served to get here, unless it failed or skipped a model.

        Args:
            outputs: The models by directory, including `MODEL`.
            describe: Called on rank 0 with the written directories. Returns the manifest's final entries.
            outdated: Directories that the run may have written before it was extended.
            keeps_final_state: Keep a checkpoint of the last step, although `train.save_every` keeps none.

        Returns:
            The directories that were written.

        Raises:
            RunFailed: The model or the status could not be written. A checkpoint preserves the training if it fits.
        """
        self._run.announce("saving the model")
        torch.cuda.empty_cache()  # NCCL cannot take torch's cached memory for the gathers
        self._write_model(outputs[MODEL])
        written = self._write_other_models(outputs, outdated)
        self._mark_complete(partial(describe, written))
        if len(written) < len(outputs):
            return written  # the checkpoints may be the only copy of the skipped weights
        if keeps_final_state:
            self._save_final_state()
        if notices.failure() is None:
            self._delete_unneeded(keeps_final_state)
        return written

    @contextmanager
    def saving_on_failure(self) -> Iterator[None]:
        """Save a finished training and raise RunFailed, if the body cannot write a file after its last collective."""
        failure = None
        try:
            yield
        except WRITE_FAILURES as error:
            failure = str(error)
        failures = [text for text in gather_objects(failure) if text is not None]
        if failures:
            self._save_and_fail(failures[0])

    def _write_model(self, output: Output) -> None:
        if failure := self._write_output(MODEL, output):
            self._save_and_fail(failure)

    def _write_other_models(self, outputs: Mapping[str, Output], outdated: Collection[str]) -> list[str]:
        names = [name for name in outputs if name != MODEL]
        if self._run.ranks.is_main:
            for name in {*names, *outdated}:
                shutil.rmtree(self._run.run_dir / name, ignore_errors=True)
        written = [MODEL]
        for name in names:
            if failure := self._write_output(name, outputs[name]):
                problem = f"{MODEL}/ is saved, but {name}/ is not, so any checkpoints are kept: {failure}"
                notify("model_not_saved", problem, subject=name)
            else:
                written.append(name)
        return written

    def _write_output(self, name: str, output: Output) -> str | None:
        weights = output.gather()
        num_bytes = sum(tensor.nbytes for tensor in weights.values())
        return self._write_on_main(partial(output.write, self._run.run_dir / name, weights), num_bytes)

    def _mark_complete(self, describe: Callable[[], dict[str, Any]]) -> None:
        if failure := self._write_on_main(lambda: self._run.record_end(status="complete", **describe())):
            self._save_and_fail(failure)

    def _write_on_main(self, write: Callable[[], None], num_bytes: int = 0) -> str | None:
        """Write a result on rank 0, and return any failure on all ranks. Automatic checkpoints give way to it."""

        def attempt() -> str | None:
            try:
                write()
            except WRITE_FAILURES as error:
                return attempt() if self._free_space(num_bytes) else str(error) or repr(error)
            except Exception as error:  # no collective is under way, so the ranks can still save after any error
                log.info("could not write a result", exc_info=True)
                return f"{type(error).__name__}: {error}"
            return None

        return from_main(attempt)

    def _free_space(self, num_bytes: int) -> bool:
        """Delete automatic checkpoints of earlier steps if that makes space for a result. Rank 0 only."""
        if has_fixed_interval(self._save_every):
            return False
        deleted = free_space(self._run.run_dir, num_bytes + checkpoint.HEADROOM_BYTES, self._earlier_checkpoints())
        for path in deleted:
            self._run.say(f"deleted the automatic checkpoint {path.name} to make space for the results")
        return bool(deleted)

    def _earlier_checkpoints(self) -> list[Path]:
        current = checkpoint.step_dir(self._run.run_dir, self._state.number)
        return [path for path in checkpoint.removable(self._run.run_dir) if path != current]

    def _save_and_fail(self, failure: str) -> NoReturn:
        problem = f"training finished, but its results could not be written: {failure}."
        try:
            if not self._is_saved:
                self._save(self._run.config.train.keep_checkpoints)
        except RlhfError as error:
            raise RunFailed(f"{problem} Saving a checkpoint also failed: {error}") from None
        raise RunFailed(f"{problem} A checkpoint of the last step is kept, and the same command resumes from it")

    def _save_final_state(self) -> None:
        size = f"{self._checkpoint_bytes() / 1e9:.3g} GB"
        self._run.say(f"keeping the final state ({size}) to train longer; `rlhf clean` deletes it")
        if self._run.ranks.is_main and not self._num_to_keep():
            for path in self._earlier_checkpoints():
                checkpoint.remove(path)
        consequence = "the results are saved, and ppo.continue_from can branch from them with a new optimizer"
        self._try_to_save(consequence, "final state")

    def _delete_unneeded(self, keeps_final_state: bool) -> None:
        if self._run.ranks.is_main and not self._save_every:
            unneeded = self._earlier_checkpoints() if keeps_final_state else checkpoint.removable(self._run.run_dir)
            for path in unneeded:
                checkpoint.remove(path)
        self._kept.prune(set())
