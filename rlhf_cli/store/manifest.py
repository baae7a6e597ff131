"""Read and update manifest.json, the record of a run's status, inputs and output."""

from __future__ import annotations

import json
import re
import shlex
import threading
from collections.abc import Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Unpack, cast

from rlhf_cli.common import presence
from rlhf_cli.common.files import read_object, stamp_files, write_json
from rlhf_cli.common.presence import is_file
from rlhf_cli.errors import ModelError
from rlhf_cli.store.layout import MANIFEST, model_files
from rlhf_cli.store.record import Manifest
from rlhf_cli.store.status import ENDED, check_change
from rlhf_cli.store.upgrade import listed_weights, upgrade_manifest

MANIFEST_TYPES = {
    "base_model": str,
    "base_digest": str,
    "template": str,
    "failure": str,
    "template_options": dict,
    "commits": dict,
    "started_by": str,
    "conventions": dict,
    "derived": dict,
    "measurements": dict,
    "memory_plan": dict,
    "made_from": dict,
    "output_files": dict,
    "last_model": dict,
    "code_changes": list,
    "rate_changes": list,
    "extended_from": dict,
    "input_runs": dict,
}
_manifest_lock = threading.Lock()  # any thread may store a notice
RERUN = "; run that stage again in a new run_dir"


def read_manifest(run_dir: Path) -> Manifest:
    """Return a run's manifest in today's form, or {} if it has none. Raises ModelError if it is corrupt."""
    stored = stored_manifest(run_dir)
    return cast(Manifest, upgrade_manifest(stored, run_dir) if stored else {})


def stored_manifest(run_dir: Path) -> Manifest:
    """Return a manifest without the upgrade, which only a resume may write."""
    path = run_dir / MANIFEST
    if not is_file(path):
        return {}
    manifest = read_json_object(path, RERUN)
    output = manifest.get("output") or {}
    if not (isinstance(output, dict) and all(isinstance(output.get(key, ""), str) for key in ("kind", "path"))):
        raise ModelError(f"{path} is corrupt (its output is {output!r}){RERUN}")
    for key, kind in MANIFEST_TYPES.items():
        if not isinstance(manifest.get(key), kind | None):
            raise ModelError(f"{path} is corrupt (its {key} is {manifest[key]!r}){RERUN}")
    return cast(Manifest, manifest)


def entries(manifest: Mapping[str, Any], key: str) -> list[dict[str, Any]]:
    """Return a list of objects in a manifest without the corrupt ones, since a report also describes such a run."""
    stored = manifest.get(key)
    return [entry for entry in stored if isinstance(entry, dict)] if isinstance(stored, list) else []


def describe_memory_plan(manifest: Mapping[str, Any]) -> str:
    """Return the memory options that a run chose at its last start; empty if it chose none."""
    plan = manifest.get("memory_plan") or {}
    restarts = f" (after running out of memory in {', '.join(phases)})" if (phases := plan.get("out_of_memory")) else ""
    return f"{plan.get('arguments', '')}{restarts}"


def with_derived_values(values: Mapping[str, Any], manifest: Mapping[str, Any]) -> dict[str, Any]:
    """Return a run's nested config, with the numbers that the run derived in place of "auto"."""
    result = dict(values)
    for key, number in (manifest.get("derived") or {}).items():
        section, _, name = key.partition(".")
        if isinstance(options := result.get(section), Mapping) and options.get(name) in ("auto", "measured"):
            result[section] = {**options, name: number}
    return result


def update_manifest(run_dir: Path, **changes: Unpack[Manifest]) -> None:
    """Change some entries of the manifest. A new status must be legal, and one that ends the run sets `finished`."""
    with _manifest_lock:
        manifest = stored_manifest(run_dir)
        if "status" in changes:
            check_change(manifest.get("status"), changes["status"])
        manifest |= changes
        if changes.get("status") in ENDED:
            manifest = finished_manifest(run_dir, manifest)
        write_json(run_dir / MANIFEST, manifest)


def has_finished(manifest: Mapping[str, Any]) -> bool:
    """Return whether a run has written its result, even one with which it has failed."""
    return manifest.get("status") == "complete" or bool(manifest.get("failure"))


def finished_manifest(run_dir: Path, manifest: Manifest) -> Manifest:
    """Add the time and, if the run has made a model, its files, so that later runs need not read them to compare."""
    output = manifest.get("output") or {}
    has_model = has_finished(manifest) and output.get("format") in ("hf", "peft")
    files: Manifest = {"output_files": stamp_files(model_files(run_dir / output["path"]))} if has_model else {}
    return manifest | files | {"finished": utc_now()}


def missing_result(run_dir: Path, manifest: Mapping[str, Any]) -> Path | None:
    """Return the output or the weights that a finished run has lost, if any."""
    output = manifest.get("output")
    if not has_finished(manifest) or not output:
        return None
    path: Path = run_dir / output.get("path", "")
    if not (presence.is_file(path) or any(presence.entries(path, "*"))):
        return path
    weights = listed_weights(manifest)
    lost = next((path / name for name in weights if not any(map(presence.is_file, presence.entries(path, name)))), None)
    return lost if lost and not _has_all_shards(path) else None


def _has_all_shards(folder: Path) -> bool:
    """Return whether a folder has a complete model, which the user may have saved again under other names."""
    shards = (read_object(folder / "model.safetensors.index.json").get("weight_map") or {}).values()
    has_shards = bool(shards) and all(presence.is_file(folder / name) for name in set(shards))
    return has_shards or presence.is_file(folder / "model.safetensors")


def has_result(run_dir: Path) -> bool:
    """Return whether a run has finished and still has its output. A corrupt run is not."""
    try:
        manifest = read_manifest(run_dir)
    except ModelError:
        return False
    return has_finished(manifest) and missing_result(run_dir, manifest) is None


def describe_failure(run_dir: Path, manifest: Mapping[str, Any]) -> str:
    """Say why a run has failed with its result, and how to accept that."""
    place = json.dumps(str(run_dir), ensure_ascii=False) if re.search(r"[^\w./-]", str(run_dir), re.ASCII) else run_dir
    command = shlex.join(["rlhf", manifest["stage"], f"run_dir={place}", "resume=keep"])
    return f"{run_dir} has failed: {manifest['failure']}. Its results are kept; to accept them as they are: {command}"


def utc_now() -> str:
    return datetime.now(UTC).isoformat(timespec="seconds")


def read_json_object(path: Path, advice: str = "") -> dict[str, Any]:
    """A JSON object. Raises ModelError when the file holds none."""
    try:
        value = json.loads(path.read_text(encoding="utf-8"))
    except (OSError, ValueError, RecursionError) as error:
        raise ModelError(f"{path} is corrupt ({error}){advice}") from None
    if not isinstance(value, dict):
        raise ModelError(f"{path} is corrupt (not a JSON object){advice}")
    return value
