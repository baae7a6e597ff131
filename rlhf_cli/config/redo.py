"""resume=redo: set a changed run aside, and restore a set-aside run that matches the request."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Any, TextIO

from rlhf_cli.compat.release import started_before
from rlhf_cli.config.compose import Composed
from rlhf_cli.config.run_dir import compare_run, run_status
from rlhf_cli.errors import ConfigError, Problem, RlhfError
from rlhf_cli.runtime.inputs import named_inputs
from rlhf_cli.store.decision import Action, Fact, decide
from rlhf_cli.store.layout import has_checkpoint, has_iterations, has_parts
from rlhf_cli.store.lock import lock
from rlhf_cli.store.manifest import has_result, update_manifest, utc_now
from rlhf_cli.store.versions import next_aside_path, other_lengths, set_aside_versions


def restoring(composed: Composed, run_dir: Path) -> Composed | None:
    """Return the request as it restores a matching set-aside run, or None. It prefers finished, then newer runs."""
    versions = set_aside_versions(run_dir)
    finished = [version for version in versions if has_result(version)]
    resumable = [version for version in versions if version not in finished and _has_saved_work(version)]
    for version in [*finished, *resumable]:
        with suppress(RlhfError, OSError):  # it is corrupt, or another node has just moved it
            # Earlier releases did not record which options were set, so their values could hide an omitted option.
            request = composed.fresh(stored_run=None if started_before(version, "0.5.0") else version)
            if not (request.problems or request.unmet) and _matches(version, request.values):
                return request._replace(restores=version)
    return None


def restoring_extension(composed: Composed, run_dir: Path) -> Composed | None:
    """Return the request as it restores the same extension of a run, if that was set aside with the checkpoints."""
    if composed.config.resume == "never":
        return None
    for version in filter(has_checkpoint, other_lengths(run_dir)):
        with suppress(RlhfError, OSError):
            action = decide(compare_run(run_dir, composed.values, composed.config.resume).facts)
            if action is Action.REJECT_EXTENSION and _matches(version, composed.values):
                return composed._replace(restores=version)
    return None


def _has_saved_work(run_dir: Path) -> bool:
    return has_checkpoint(run_dir) or has_iterations(run_dir) or has_parts(run_dir)


def _matches(version: Path, values: dict[str, Any]) -> bool:
    if run_status(version, values, "redo").state not in ("finished", "unfinished"):
        return False
    found = compare_run(version, values, "redo")
    was_cleaned = Fact.COMPLETE in found.facts and not has_result(version)
    return not (found.changes or found.damage or was_cleaned)


def set_aside(run_dir: Path, values: dict[str, Any]) -> Path | None:
    """Move a changed run to .replaced/NAME.N beside it, and return that path; None if another process was first.

    Raises:
        ConfigError: The run is in use or cannot be moved.
    """
    place = run_dir.resolve()  # a link stays, and leads to the new run
    aside = aside_path(run_dir, values)
    try:
        with lock(run_dir) as held:
            if _has_moved(place, held) or run_status(run_dir, values, "redo").state != "changed":
                return None
            aside.parent.mkdir(exist_ok=True)
            place.rename(aside)
            place.mkdir(exist_ok=True)
    except OSError as error:
        problem = f"{run_dir} cannot be moved to {aside} ({error}); use another run_dir"
        raise ConfigError(Problem("run_dir", problem)) from None
    return aside


def restore_version(run_dir: Path, version: Path, values: dict[str, Any]) -> Path | None:
    """Move a set-aside run back, and return where the run in its place went; None if there was none.

    Raises:
        ConfigError: Either run is in use, or has changed since it was compared, or cannot be moved.
    """
    place = run_dir.resolve()
    aside = aside_path(run_dir, values)
    try:
        with lock(version):
            if not _matches(version, values):
                raise ConfigError(Problem("run_dir", f"{version} has just changed; run the command again"))
            update_manifest(version, restored=utc_now())
            if not any(place.glob("*")):
                version.rename(place)
                return None
            with lock(run_dir) as held:
                if _has_moved(place, held):
                    raise ConfigError(Problem("run_dir", f"{run_dir} is in use by another rlhf process"))
                place.rename(aside)
                version.rename(place)
    except OSError as error:
        problem = f"{version} cannot be moved back to {run_dir} ({error}); use another run_dir"
        raise ConfigError(Problem("run_dir", problem)) from None
    return aside


def aside_path(run_dir: Path, values: dict[str, Any]) -> Path:
    """Return where a run would be set aside. Raises ConfigError if the new run needs something inside it."""
    needed = {"the working directory": Path.cwd()} | {named.option: named.place for named in named_inputs(values)}
    for name, path in needed.items():
        if path.resolve().is_relative_to(run_dir.resolve()):
            problem = f"{run_dir} cannot be set aside, because {name} is in it ({path}); use another run_dir"
            raise ConfigError(Problem("run_dir", problem))
    return next_aside_path(run_dir)


def _has_moved(place: Path, held: TextIO) -> bool:
    """Return whether another process has replaced the directory since its lock was opened."""
    return not os.path.samestat(os.fstat(held.fileno()), (place / ".lock").stat())
