"""Find the run of a model, and the inputs of a run that may have been moved."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from rlhf_cli.common.files import digest_tree
from rlhf_cli.common.presence import entries
from rlhf_cli.errors import ModelError
from rlhf_cli.store.layout import LAST_MODEL, MANIFEST, is_checkpoint, is_run
from rlhf_cli.store.manifest import describe_failure, has_result, missing_result, read_manifest
from rlhf_cli.store.record import Manifest
from rlhf_cli.store.upgrade import origins
from rlhf_cli.store.versions import current_place, is_set_aside, set_aside_versions


def run_of(place: Path) -> Path | None:
    """The run directory that `place` is, or is the model of; None for a directory that no run made."""
    if is_run(place):
        return place
    if not is_run(place.parent):
        return None
    output = read_manifest(place.parent).get("output") or {}
    return place.parent if output.get("path") == place.name else None


def model_in(place: Path) -> Path:
    """The directory of a model's files, given that directory or its run."""
    with suppress(ModelError):
        if is_run(place):
            return place / str((read_manifest(place).get("output") or {}).get("path", ""))
    return place


def output_at(place: Path) -> tuple[Path, Manifest]:
    """Return the output that a directory stands for, and its manifest, which is empty if no run made it.

    Raises ModelError if the run is unfinished or corrupt, has failed, or has lost its output.
    """
    if run_dir := run_of(place):
        manifest = read_manifest(run_dir)
        return _finished_output(run_dir, manifest), manifest
    if place.resolve().name == LAST_MODEL:
        manifest = read_manifest(place.resolve().parent)
        if LAST_MODEL in manifest:
            return place, manifest | manifest["last_model"]
    return place, {}


def _finished_output(run_dir: Path, manifest: Manifest) -> Path:
    if manifest.get("failure"):
        raise ModelError(describe_failure(run_dir, manifest))
    if manifest.get("status") != "complete":
        raise ModelError(_describe_unfinished(run_dir, manifest))
    output = manifest.get("output")
    if not output or not {"kind", "path"} <= output.keys():
        problem = f"{run_dir / MANIFEST} is corrupt: it does not name the output of the run"
        raise ModelError(f"{problem}; run that stage again")
    if missing := missing_result(run_dir, manifest):
        raise ModelError(f"{run_dir} is finished, but {missing} is missing; run its command again")
    return run_dir / output["path"]


def _describe_unfinished(run_dir: Path, manifest: Manifest) -> str:
    stage = manifest.get("stage", "?")
    status = manifest.get("status") or "not started"
    advice = "run its command again to finish it"
    if newest := max(entries(run_dir, "checkpoints/step_*"), default=None):
        advice += f", or name its newest checkpoint: {newest}"
    if earlier := next(filter(has_result, set_aside_versions(run_dir)), None):
        advice += f". Its last finished result is {earlier}"
    return f"{run_dir} is a run of `rlhf {stage}` that is not finished (status: {status}); {advice}"


def find_input(
    run_dir: Path,
    manifest: Mapping[str, Any],
    recorded: str,
    is_same: Callable[[Path], bool],
    exists: Callable[[Path], bool] = os.path.exists,
) -> Path:
    """Find a parent, base or file that a run read: relative to the run first, and then at its recorded path.

    If it is in both places, a copy of a run takes its own, and a moved run the one with the recorded content. The
    result may be missing or have other content, which the caller reports.

    Args:
        recorded: The absolute path that it had.
        is_same: Whether a candidate has the recorded content.
    """
    here = run_dir.resolve()
    # A set-aside run recorded its paths where the current version is.
    if _was_moved_aside(here, manifest):
        here = current_place(here.parents[1]).joinpath(*here.parts[-2:])
    here = current_place(here)
    found = []
    for origin in origins(here, manifest, Path(recorded)):
        place = Path(os.path.normpath(here / os.path.relpath(recorded, origin)))
        if origin != here and exists(place):
            if is_run(origin):
                return place
            found.append(place)
    if not found or (Path(recorded) not in found and exists(Path(recorded))):
        found.append(Path(recorded))
    return found[0] if len(found) == 1 else next(filter(is_same, found), found[0])


def _was_moved_aside(place: Path, manifest: Mapping[str, Any]) -> bool:
    """Return whether `place` is a checkpoint that got its manifest before its run was set aside."""
    origin = Path((manifest.get("made_from") or {}).get("run_dir", ""))
    return is_checkpoint(place) and is_set_aside(place.parent.parent) and not is_set_aside(origin.parent.parent)


def find_parent(run_dir: Path, manifest: Mapping[str, Any], entry: Mapping[str, Any]) -> Path:
    """`find_input` for an entry of the manifest's `parents` that has a run_dir."""
    digest = entry.get("digest")
    return find_input(run_dir, manifest, entry["run_dir"], lambda run: digest_tree(model_in(run)) == digest)
