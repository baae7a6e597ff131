"""Mark the weights that an adapter was trained on, so that nothing deletes them, wherever the adapter is.

A mark is a file in .adapters/ of the base's run or checkpoint. It holds the path that the adapter's run had, and stays
when that run is gone, since it may have been moved or copied.
"""

from __future__ import annotations

import json
import os
import shutil
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

from rlhf_cli.common.files import write_text
from rlhf_cli.common.presence import entries, is_dir, is_file
from rlhf_cli.store.branch_point import BRANCH
from rlhf_cli.store.layout import ADAPTER_MARKS, MANIFEST, RUN_CONFIG, is_run
from rlhf_cli.store.record import Manifest
from rlhf_cli.store.versions import MAX_MODEL_DEPTH, link_or_copy


def mark_name(manifest: Manifest) -> str:
    """Return the name of the mark that a run has left at its last start."""
    identity = [manifest.get("started"), manifest.get("config_digest"), manifest.get("made_from")]
    return sha256(json.dumps(identity, sort_keys=True).encode()).hexdigest()[:16]


def mark_base(base: Path, run_dir: Path, manifest: Manifest) -> None:
    """Record that a run trains an adapter on the model in `base`, if a run has made that model."""
    above = base.resolve().parents[:MAX_MODEL_DEPTH]
    owners = [folder for folder in above if is_run(folder)]
    if not owners:
        return
    marks = owners[0] / ADAPTER_MARKS
    with suppress(OSError):  # the base may be read-only
        write_text(marks / mark_name(manifest), str(run_dir.resolve()))


def unmark_base(manifest: Manifest) -> None:
    """Remove the mark of a start that has left no weights."""
    with suppress(OSError, LookupError, TypeError):
        for entry in manifest["made_from"]["inputs"]:
            path = Path(entry["path"]).resolve()
            for folder in filter(Path.is_dir, (path, *path.parents[:MAX_MODEL_DEPTH])):
                (folder / ADAPTER_MARKS / mark_name(manifest)).unlink(missing_ok=True)


def adapters_of(owner: Path) -> list[Path]:
    """Return where adapters were trained on a run or checkpoint."""
    return sorted(Path(os.fsdecode(mark.read_bytes())) for mark in entries(owner / ADAPTER_MARKS, "[!.]*"))


def carry_model(checkpoint: Path, successor: Path) -> None:
    """Copy a checkpoint's model and marks into the checkpoint of the same step that replaces it."""
    names = ("model", BRANCH, ADAPTER_MARKS, RUN_CONFIG, "choices.json", "train_rows.npy", MANIFEST)
    for path in (checkpoint / name for name in names):
        if is_dir(path):
            shutil.copytree(path, successor / path.name, copy_function=link_or_copy)
        elif is_file(path):
            link_or_copy(str(path), str(successor / path.name))
