"""Find the run of a model, and the inputs of a run that may have been moved."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from rlhf_cli.errors import DataError, ModelError
from rlhf_cli.files import digest_tree, read_yaml
from rlhf_cli.store.layout import CONFIG, MANIFEST, is_checkpoint
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.store.versions import current_place, is_set_aside


def run_of(place: Path) -> Path | None:
    """The run directory that `place` is, or is the model of; None for a directory that no run made."""
    if read_manifest(place) or ((place / "config.yaml").is_file() and not (place / CONFIG).is_file()):
        return place
    output = read_manifest(place.parent).get("output") or {}
    return place.parent if output.get("path") == place.name else None


def model_in(place: Path) -> Path:
    """The directory of a model's files, given that directory or its run."""
    with suppress(ModelError):
        return place / str((read_manifest(place).get("output") or {}).get("path", ""))
    return place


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
    for origin in _origins(here, manifest, Path(recorded)):
        place = Path(os.path.normpath(here / os.path.relpath(recorded, origin)))
        if origin != here and exists(place):
            if os.path.isfile(origin / MANIFEST):
                return place
            found.append(place)
    if not found or (Path(recorded) not in found and exists(Path(recorded))):
        found.append(Path(recorded))
    return found[0] if len(found) == 1 else next(filter(is_same, found), found[0])


def _was_moved_aside(place: Path, manifest: Mapping[str, Any]) -> bool:
    """Return whether `place` is a checkpoint that got its manifest before its run was set aside."""
    origin = Path((manifest.get("made_from") or {}).get("run_dir", ""))
    return is_checkpoint(place) and is_set_aside(place.parent.parent) and not is_set_aside(origin.parent.parent)


def _origins(run_dir: Path, manifest: Mapping[str, Any], recorded: Path) -> list[Path]:
    """Where a run may have been when it recorded a path. Releases up to 0.4.0 stored only the run_dir as typed."""
    with suppress(LookupError, TypeError):
        return [Path(manifest["made_from"]["run_dir"])]
    with suppress(DataError, LookupError, TypeError):
        typed = Path(read_yaml(run_dir / "config.yaml")["run_dir"])
        typed = typed.joinpath(*run_dir.parts[-2:]) if is_checkpoint(run_dir) else typed
        origins = list(dict.fromkeys(folder / typed for folder in reversed(recorded.parents)))
        return [run_dir] if run_dir in origins else origins
    return []


def find_parent(run_dir: Path, manifest: Mapping[str, Any], entry: Mapping[str, Any]) -> Path:
    """`find_input` for an entry of the manifest's `parents` that has a run_dir."""
    digest = entry.get("digest")
    return find_input(run_dir, manifest, entry["run_dir"], lambda run: digest_tree(model_in(run)) == digest)
