"""Change a run directory before the ranks start: set it aside, restore an earlier version, and take it."""

from __future__ import annotations

import errno
import os
import secrets
import shutil
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, TextIO

import yaml

from rlhf_cli.common.files import directory_aside, write_json, write_text
from rlhf_cli.common.messages import tell
from rlhf_cli.common.presence import entries, is_dir, is_file
from rlhf_cli.errors import ConfigError, Problem
from rlhf_cli.options.automatic.composed import CHOICES
from rlhf_cli.options.automatic.optimization import RATES
from rlhf_cli.options.automatic.rule import is_automatic
from rlhf_cli.options.schema import STAGES, public, written
from rlhf_cli.options.schema.edits import option_in
from rlhf_cli.options.schema.effects import length_options
from rlhf_cli.runs.stored_run import StoredRun
from rlhf_cli.store.bases import unmark_base
from rlhf_cli.store.history import note_history
from rlhf_cli.store.layout import CHECKPOINTS, DATA_RECORD, MANIFEST, METRICS, ORIGINALS, OUT_OF_MEMORY, RUN_CONFIG
from rlhf_cli.store.live import PROGRESS
from rlhf_cli.store.lock import lock
from rlhf_cli.store.manifest import read_manifest, update_manifest, utc_now
from rlhf_cli.store.run_files import read_choices
from rlhf_cli.store.upgrade import is_current, missing_data_record, resumed_manifest
from rlhf_cli.store.versions import keep_result, next_aside_path

TRIAL = ".rlhf-trial"


def default_run_dir(stage: str, recipe: str | None) -> Path:
    """runs/<stage>/<recipe>-<UTC time>-<random suffix>, which separates commands that start in the same second."""
    stamp = f"{datetime.now(UTC):%Y%m%d-%H%M%S}-{secrets.token_hex(3)}"
    return Path("runs") / stage / (f"{recipe}-{stamp}" if recipe else stamp)


def refusal(message: str) -> ConfigError:
    return ConfigError(Problem("run_dir", message))


def set_aside(run: StoredRun) -> Path:
    """Move a run to .replaced/NAME.N beside it, and return that path. Raises ConfigError."""
    place = run.path.resolve()  # a link stays, and leads to the new run
    aside = next_aside_path(place)
    with _rejecting(f"{run.path} cannot be moved to {aside}"), _lock_unchanged(run):
        _try_saving(run.path, run.config["stage"])  # or its replacement would be rejected
        aside.parent.mkdir(exist_ok=True)
        place.rename(aside)
        place.mkdir(exist_ok=True)
    return aside


def restore(version: StoredRun, current: StoredRun) -> Path | None:
    """Move a set-aside run back, and return where the run in its place went, if any. Raises ConfigError."""
    place = current.path.resolve()
    aside = next_aside_path(place)
    with _rejecting(f"{version.path} cannot be moved back to {current.path}"), _lock_unchanged(version):
        update_manifest(version.path, restored=utc_now())
        if not any(entries(place, "*")):
            version.path.rename(place)
            return None
        with _lock_unchanged(current):
            place.rename(aside)
            version.path.rename(place)
    return aside


def acquire(run: StoredRun, values: dict[str, Any], is_new: bool) -> TextIO:
    """Take a run directory, write its config.yaml, and return its lock. Raises ConfigError."""
    with writing_to(run.path):
        run.path.mkdir(parents=True, exist_ok=True)
        held = _lock_unchanged(run)
        _try_saving(run.path, values["stage"])
        if run.damage:
            (run.path / MANIFEST).rename(run.path / f"{MANIFEST}.damaged")
        if is_new:  # what a start that never reached a step has left would be in the way
            unmark_base(run.manifest)
            for name in ("tokenizer", "checkpoints", "tensorboard"):
                shutil.rmtree(run.path / name, ignore_errors=True)
            for name in (MANIFEST, OUT_OF_MEMORY, PROGRESS):
                (run.path / name).unlink(missing_ok=True)
        elif run.manifest:
            _write_upgrade(run)
            _reopen(run, values)
        freeze(run.path, values)
        note_history(run.path)
        return held


def _try_saving(run_dir: Path, stage: str) -> None:
    """Try the operations of a save now, since the first one may come after hours of training."""
    if not STAGES[stage].trains:
        return
    problem = f"the file system of {run_dir} cannot save a checkpoint"
    advice = "it must rename folders and append to files, which many bucket mounts cannot. Use a local or network disk"
    for home in filter(is_dir, (run_dir, run_dir / CHECKPOINTS)):  # which may be a link to another disk
        trial = home / TRIAL
        try:
            for _ in range(2):  # the second one replaces the first
                with directory_aside(trial) as folder:
                    write_text(folder / "file", "")
            with (trial / "file").open("a", encoding="utf-8") as file:
                file.write("appended")
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                raise
            raise refusal(f"{problem} ({error}); {advice}") from None
        finally:
            for folder in entries(home, f"*{TRIAL}*"):
                shutil.rmtree(folder, ignore_errors=True)


def _write_upgrade(run: StoredRun) -> None:
    """Store a locked run in today's form, and keep the original files. It may be repeated after a kill."""
    run_dir = run.path
    manifest = read_manifest(run_dir)
    if is_current(manifest):
        return
    originals = run_dir / ORIGINALS / f"manifest_{manifest['schema_version']}"
    if not is_dir(originals):
        originals.parent.mkdir(exist_ok=True)
        with directory_aside(originals) as folder:
            for name in (RUN_CONFIG, CHOICES, MANIFEST, METRICS, DATA_RECORD):
                if is_file(run_dir / name):
                    shutil.copy2(run_dir / name, folder)
    config = run.config
    if choices := read_choices(run_dir):
        write_json(run_dir / CHOICES, choices)
    if record := missing_data_record(manifest, run_dir):
        write_json(run_dir / DATA_RECORD, record)
    write_json(run_dir / MANIFEST, manifest)  # the facts, before the config that they come from is replaced
    freeze(run_dir, config)
    write_json(run_dir / MANIFEST, resumed_manifest(manifest, config))


def _reopen(run: StoredRun, values: dict[str, Any]) -> None:
    """Prepare a run for more work. If it is extended, keep its finished result and record its length so far."""
    before = {key: option_in(run.config, key) for key in length_options(STAGES[values["stage"]].config)}
    raised = [key for key, length in before.items() if option_in(values, key) != length]
    if raised and run.has_result:
        problem = f"an extension would overwrite the result of {run.path}, and no copy of it can be kept beside it"
        with _rejecting(problem, "free some space, or copy the run into a folder of another disk and extend it there"):
            tell(f"{run.path}: its finished result is kept in {keep_result(run.path)}")
    if raised:
        lengths = run.manifest["extended_from"]
        update_manifest(run.path, extended_from=lengths | {key: [*lengths.get(key, []), before[key]] for key in raised})
    if changes := list(_rate_changes(run, values)):
        update_manifest(run.path, rate_changes=[*run.manifest["rate_changes"], *changes])
    if run.is_complete:  # were this left to the ranks, an early end would leave it complete
        update_manifest(run.path, status="running", failure=None)


def _rate_changes(run: StoredRun, values: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the new entries of `rate_changes`. The ranks fill in the step, once they have found a valid checkpoint."""
    for key in RATES:
        stored = option_in(run.config, key)
        after = option_in(values, key)
        if after != stored:
            was_automatic = is_automatic(key, stored)
            before = run.manifest["derived"].get(key, "auto") if was_automatic else stored
            yield {"option": key, "before": before, "after": after, "was_automatic": was_automatic, "step": None}


def freeze(run_dir: Path, values: dict[str, Any]) -> Path:
    """Write config.yaml, complete or not at all, with references for what comes from the environment.

    It is private if a secret was typed into it. Returns its path.
    """
    path = run_dir / "config.yaml"
    text = yaml.safe_dump(written(values), sort_keys=False, allow_unicode=True)
    write_text(path, text, is_private=public(values) != written(values))
    return path


def _lock_unchanged(run: StoredRun) -> TextIO:
    """Lock a run. Raises ConfigError if it is in use, or if another process has changed it since it was opened."""
    held = lock(run.path)
    now = StoredRun.open(run.path)
    has_moved = not os.path.samestat(os.fstat(held.fileno()), (run.path / ".lock").stat())
    is_other = any(now.manifest.get(key) != run.manifest.get(key) for key in ("started", "status", "config_digest"))
    if has_moved or is_other or now.has_result != run.has_result:
        held.close()
        raise refusal(f"{run.path} has just been changed by another rlhf process; run the command again")
    return held


def writing_to(run_dir: Path) -> AbstractContextManager[None]:
    """Turn a failure to write into the rejection of a run directory."""
    return _rejecting(f"{run_dir} cannot be written to", "free some space or use another directory")


@contextmanager
def _rejecting(problem: str, advice: str = "use another run_dir") -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise refusal(f"{problem} ({error}); {advice}") from None
