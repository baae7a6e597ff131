"""Decide which weights a run can spare, and delete them."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import NamedTuple

from rlhf_cli.common.files import read_object
from rlhf_cli.common.presence import entries, is_dir, is_file
from rlhf_cli.store.layout import CHECKPOINTS, CHECKSUMS, MODELS
from rlhf_cli.store.lock import lock
from rlhf_cli.store.manifest import has_result, read_manifest
from rlhf_cli.store.needed import Reader, Readers, is_superseded, why_needed
from rlhf_cli.store.versions import is_set_aside

WEIGHTS = re.compile(r"(adapter_)?model(-\d{5}-of-\d{5})?\.safetensors")
# The files of a checkpoint that still has its temporary name, because its run was killed while saving.
PARTIAL = re.compile(
    r"\w+/(state-\d{5}-\d{3}\.safetensors|index\.json)|rng-\d{5}\.json|(loop_state|checksums|digests)\.json"
)


class Verdict(NamedTuple):
    """A folder with the bytes that cleaning frees in it, or with the reason why it is kept."""

    folder: Path
    num_bytes: int = 0
    kept_because: str | None = None


class Cleaner:
    """Cleans runs one after another.

    Args:
        known_runs: All runs that may have read the weights. Of the set-aside ones, only adapters count.
        deletes: If False, the verdicts are the same, but nothing is changed.
    """

    def __init__(self, known_runs: Iterable[Reader], deletes: bool):
        self._deletes = deletes
        self._readers = Readers(run for run in known_runs if not is_set_aside(run.run_dir) or _has_adapter(run.run_dir))

    def clean(self, run: Path) -> Iterator[Verdict]:
        """Yield a verdict for each folder of weights. Raises RlhfError if the run is in use or corrupt."""
        models = [run / name for name in MODELS if is_set_aside(run) and _own_files(run / name)]
        if not (models or any(map(_own_files, entries(run, f"{CHECKPOINTS}/*")))):
            return
        with lock(run) if self._deletes else nullcontext():
            if read_manifest(run).get("status") != "complete" or not (has_result(run) or is_superseded(run)):
                yield Verdict(run, kept_because="it is unfinished, or its result is missing")
                return
            # The models stay or go together, so that a restored run is never partly cleaned.
            why_models = next(filter(None, map(self._why_keep, models)), None)
            reasons = self._checkpoint_reasons(run) | dict.fromkeys(models, why_models)
            for folder, reason in reasons.items():
                files = [] if reason else _own_files(folder)
                num_bytes = sum(file.stat().st_size for file in files)
                if files and self._deletes:
                    _delete(folder, files)
                yield Verdict(folder, num_bytes, reason)

    def _checkpoint_reasons(self, run: Path) -> dict[Path, str | None]:
        """Return why each folder in checkpoints/ is kept, or None if it is not."""
        folders = [folder for folder in entries(run, f"{CHECKPOINTS}/*") if _own_files(folder)]
        best = [folder for folder in folders if folder.name.startswith("best_")]
        reasons = {folder: self._why_keep(folder) for folder in folders if folder not in best}
        has_foreign_step = any(step not in folders for step in entries(run, f"{CHECKPOINTS}/step_*"))  # such as a link
        if has_foreign_step or any(reasons.values()):  # a kept checkpoint may need the best weights
            return reasons
        return reasons | {folder: self._why_keep(folder) for folder in best}

    def _why_keep(self, folder: Path) -> str | None:
        reason = why_needed(folder, self._readers)
        if not reason and (foreign := _foreign_files(folder)):
            return f"{min(foreign).name} in it is not from rlhf"
        return reason


def _has_adapter(run: Path) -> bool:
    return is_file(run / "model" / "adapter_model.safetensors")


def _own_files(folder: Path) -> list[Path]:
    """The files that rlhf wrote into a checkpoint, or the weights of a model. No link is followed."""
    names: list[str] = []
    if folder.parent.name != CHECKPOINTS:
        names = [path.name for path in entries(folder, "*") if WEIGHTS.fullmatch(path.name)]
    elif re.fullmatch(r"best_\d{8}", folder.name):
        names = ["weights.safetensors"]
    elif re.fullmatch(r"\.tmp-step_\d{8}", folder.name):
        names = [name for path in entries(folder, "**/*") if PARTIAL.fullmatch(name := str(path.relative_to(folder)))]
    elif re.fullmatch(r"step_\d{8}", folder.name) and (digests := read_object(folder / "digests.json")):
        # The records go last, so that a cut deletion can be repeated.
        names = [".lock", *read_object(folder / CHECKSUMS), *digests, "digests.json"]
    paths = [folder / name for name in dict.fromkeys(names)]
    return [path for path in paths if is_file(path) and path == path.resolve() and path.is_relative_to(folder)]


def _foreign_files(folder: Path) -> set[Path]:
    """Return the files that cleaning would leave in a step's folder, which would then pass for a checkpoint."""
    if not folder.name.startswith("step_"):
        return set()
    return {path for path in entries(folder, "**/*") if path.is_symlink() or not is_dir(path)} - {*_own_files(folder)}


def _delete(folder: Path, files: list[Path]) -> None:
    for file in files:
        file.unlink()
    for path in [*sorted(entries(folder, "**/*"), reverse=True), folder]:
        with suppress(OSError):  # it is not an empty directory
            path.rmdir()
