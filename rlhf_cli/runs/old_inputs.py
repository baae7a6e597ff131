"""Compare the inputs of a run from a release up to 0.4.0, which stored digests of only some of them."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Any

from rlhf_cli.common.files import digest_file, digest_tree
from rlhf_cli.common.presence import is_file
from rlhf_cli.data.read.sources import open_source
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import SourceConfig
from rlhf_cli.runs.input_files import Input, files_of, model_folder
from rlhf_cli.store.manifest import read_manifest


def has_changed(run_dir: Path, manifest: Mapping[str, Any], written: str, named: Input) -> bool:
    """Whether an input certainly differs from what the run read. written: its path in the run's config."""
    if named.kind == "data":
        return _has_other_data(run_dir, manifest, written, named)
    digests = _stored_digests(manifest, written, named)
    if digests and named.kind == "code":
        return is_file(named.place) and digest_file(named.place) not in digests
    return named.kind == "model" and _has_newer_weights(manifest, named) and has_other_files(manifest, written, named)


def has_other_files(manifest: Mapping[str, Any], written: str, named: Input) -> bool:
    """Whether any file of a local model was changed, added or deleted."""
    digests = _stored_digests(manifest, written, named)
    return bool(digests and files_of(named)) and digest_tree(model_folder(named)) not in digests


def _has_other_data(run_dir: Path, manifest: Mapping[str, Any], written: str, named: Input) -> bool:
    sources = list(manifest.get("data") or [])
    with suppress(OSError, ValueError, LookupError, TypeError):
        sources += json.loads((run_dir / "data.json").read_text(encoding="utf-8"))["datasets"]["ptx"]["sources"]
    digests = {source.get("digest") for source in sources if source.get("path") == written} - {None}
    # Releases differ in which files of a directory they read.
    if digests and (is_file(named.place) or named.run_dir):
        with suppress(DataError):
            return open_source(SourceConfig(strict=False), str(named.place)).digest not in digests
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
