"""The part of the migration that reads a run's inputs, which store/upgrade.py is too low to do.

Releases up to 0.4.0 stored no `made_from`, but paths as they were typed, and one digest for each of some inputs.
0.5.0 did not record the modules that code imports.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from functools import cached_property
from pathlib import Path
from typing import Any

from rlhf_cli.common.files import digest_file, digest_tree, read_object
from rlhf_cli.common.presence import is_file
from rlhf_cli.data.read.sources import open_source
from rlhf_cli.errors import CheckpointError, DataError
from rlhf_cli.options.schema import SourceConfig
from rlhf_cli.options.schema.edits import option_in
from rlhf_cli.runs.input_files import (
    IMPORTED,
    Input,
    RecordedInput,
    files_of,
    model_folder,
    named_inputs,
    recorded_inputs,
)
from rlhf_cli.runs.inputs import State, StoredInput
from rlhf_cli.store.layout import DATA_RECORD
from rlhf_cli.store.locate import find_input
from rlhf_cli.store.manifest import read_manifest, update_manifest, utc_now
from rlhf_cli.store.record import Manifest
from rlhf_cli.store.upgrade import OWN_TEMPLATE, has_shared_template


def stored_inputs(run_dir: Path, manifest: Manifest, read_config: Callable[[], Any]) -> dict[str, StoredInput]:
    """Return a run's local inputs by option. `read_config` returns None if it has no config."""
    if "made_from" in manifest or not (config := read_config()):
        records = recorded_inputs(run_dir, manifest)
        return {option: StoredInput(run_dir, manifest, *record) for option, record in records.items()}
    typed_run_dir = config["run_dir"] or "/"
    return {named.option: EarlyInput(run_dir, manifest, named, {}, typed_run_dir) for named in named_inputs(config)}


def with_all_code(run_dir: Path, manifest: Manifest, now: Mapping[str, RecordedInput]) -> dict[str, RecordedInput]:
    """Return the recorded inputs. Code of which the run has stored no digest counts as it is `now`."""
    records = recorded_inputs(run_dir, manifest)
    inputs = manifest.get("inputs") or {}
    for option, (named, files) in now.items():
        if named.kind == "code" and option not in records and not manifest.get("records_imports"):
            name = named.place.resolve().name  # the project may have moved
            stored = [digest for path, digest in inputs.items() if Path(path).name == name]
            is_edited = IMPORTED not in option and stored and digest_file(named.place) not in stored
            records[option] = RecordedInput(named, {name: {"digest": stored[0]}} if is_edited else files)
    return records


def accept_teacher_template(run_dir: Path, resume: str) -> None:
    """Record a teacher's own template as changed data if it is new. Raises CheckpointError without resume=edited."""
    manifest = read_manifest(run_dir)
    if not has_shared_template(manifest):
        return
    if resume != "edited":
        raise CheckpointError(f"in {run_dir}, {OWN_TEMPLATE}, not the student's; set resume=edited to continue so")
    update_manifest(run_dir, data_changes=[*manifest["data_changes"], {"time": utc_now(), "changes": [OWN_TEMPLATE]}])


@dataclass(frozen=True)
class EarlyInput(StoredInput):
    """An input without `files`. It counts as changed only if that is certain."""

    typed_run_dir: str

    @cached_property
    def located(self) -> Input | None:
        path = os.path.expanduser(self.recorded.path)
        if self.recorded.kind == "base":
            return None
        if os.path.isabs(path):
            return self.recorded._replace(path=str(find_input(self.run_dir, self.manifest, path, Path.exists)))
        if os.path.isabs(self.typed_run_dir):  # the working directory is unknown
            return None
        place = self.run_dir.resolve() / os.path.relpath(path, self.typed_run_dir)
        return self.recorded._replace(path=os.path.normpath(place))

    def state_of(self, now: Input) -> State:
        if self._has_changed(now):
            return "changed"
        was_local = any(entry.get("run_dir") for entry in self.manifest.get("parents", []))  # or else a Hub id
        return "missing" if was_local and not files_of(now) else "same"

    def may_differ(self, now: Input, state: State) -> bool:
        digests = _stored_digests(self.manifest, self.recorded.path, now)
        return bool(digests and files_of(now)) and digest_tree(model_folder(now)) not in digests

    def _has_changed(self, now: Input) -> bool:
        if now.kind == "data":
            return self._has_other_data(now)
        digests = _stored_digests(self.manifest, self.recorded.path, now)
        if digests and now.kind == "code":
            return is_file(now.place) and digest_file(now.place) not in digests
        return now.kind == "model" and _has_newer_weights(self.manifest, now) and self.may_differ(now, "same")

    def _has_other_data(self, now: Input) -> bool:
        ptx = option_in(read_object(self.run_dir / DATA_RECORD), "datasets.ptx.sources")
        sources = [*self.manifest.get("data", []), *(ptx or [])]
        digests = {source.get("digest") for source in sources if source.get("path") == self.recorded.path} - {None}
        if digests and (is_file(now.place) or now.run_dir):  # releases differ in which files of a directory they read
            with suppress(DataError):
                return open_source(SourceConfig(strict=False), str(now.place)).digest not in digests
        return False


def _stored_digests(manifest: Mapping[str, Any], written: str, named: Input) -> set[str]:
    """The digests stored for this path, or else for the same relative path before the project was moved."""
    stored = {entry.get("run_dir") or entry.get("path"): entry.get("digest") for entry in manifest.get("parents") or []}
    stored |= manifest.get("inputs") or {}
    parts = Path(written).parts
    digests = [stored.get(str(named.run_dir or named.place.resolve()))]
    if not any(digests):
        digests = [digest for path, digest in stored.items() if Path(str(path)).parts[-len(parts) :] == parts]
    if manifest.get("base_model") == written:
        digests.append(manifest.get("base_digest"))
    return set(filter(None, digests))


def _has_newer_weights(manifest: Mapping[str, Any], named: Input) -> bool:
    """The stored digest covers a whole directory, so it also differs if a file was only added or deleted."""
    weights = [file for name, file in files_of(named).items() if name.endswith(".safetensors")]
    started = manifest.get("started")
    if not (weights and started):
        return False
    if named.run_dir is not None:
        return str(read_manifest(named.run_dir).get("finished") or "") > started
    return max(file.stat().st_mtime for file in weights) > datetime.fromisoformat(started).timestamp()
