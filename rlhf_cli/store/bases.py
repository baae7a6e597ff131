"""Mark the weights that an adapter was trained on, so that nothing deletes them, wherever the adapter is.

A mark is a file in .adapters/ of the base's run or checkpoint. Its name identifies the adapter's run even after a move,
and it holds the path that this run had.
"""

from __future__ import annotations

import json
import os
import shutil
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

from rlhf_cli.files import write_text
from rlhf_cli.store.layout import ADAPTER_MARKS, MANIFEST, RUN_CONFIG
from rlhf_cli.store.record import Manifest
from rlhf_cli.store.versions import MAX_MODEL_DEPTH, link_or_copy


def mark_name(manifest: Manifest) -> str:
    """Return the name of the mark that a run has left at its last start."""
    identity = [manifest.get("started"), manifest.get("config_digest"), manifest.get("made_from")]
    return sha256(json.dumps(identity, sort_keys=True).encode()).hexdigest()[:16]


def mark_base(base: Path, run_dir: Path, manifest: Manifest, earlier: Manifest) -> None:
    """Record that a run trains an adapter on the model in `base`, if a run has made that model.

    Args:
        earlier: The manifest of the run's previous start. Its mark is removed unless that start left a result.
    """
    above = base.resolve().parents[:MAX_MODEL_DEPTH]
    owners = [folder for folder in above if all(os.path.isfile(folder / name) for name in (MANIFEST, RUN_CONFIG))]
    if not owners:
        return
    marks = owners[0] / ADAPTER_MARKS
    with suppress(OSError):  # the base may be read-only
        write_text(marks / mark_name(manifest), str(run_dir.resolve()))
        if not earlier.get("output") and mark_name(earlier) != mark_name(manifest):
            (marks / mark_name(earlier)).unlink(missing_ok=True)


def adapter_marks(owner: Path) -> dict[str, Path]:
    """Return the runs of the adapters that were trained on a run or checkpoint, by the names of their marks."""
    marks = sorted((owner / ADAPTER_MARKS).glob("[!.]*"))
    return {mark.name: Path(os.fsdecode(mark.read_bytes())) for mark in marks}


def is_base(checkpoint: Path) -> bool:
    """Return whether an adapter was trained on a checkpoint."""
    return bool(adapter_marks(checkpoint))


def carry_base(checkpoint: Path, successor: Path) -> None:
    """If a checkpoint is a base, copy its model and marks into the checkpoint of the same step that replaces it."""
    if not is_base(checkpoint):
        return
    for path in (checkpoint / name for name in ("model", ADAPTER_MARKS, RUN_CONFIG, "train_rows.npy", MANIFEST)):
        if path.is_dir():
            shutil.copytree(path, successor / path.name, copy_function=link_or_copy)
        elif path.is_file():
            link_or_copy(str(path), str(successor / path.name))
