"""Tiny runs as each release stored them, and the interface that it offered. `make.py` creates the archives."""

from __future__ import annotations

import json
import shutil
import tarfile
from functools import cache
from hashlib import sha256
from pathlib import Path

from packaging.version import Version

FOLDER = Path(__file__).parent
# Stands for the absolute path of the directory that the runs were made in.
ROOT_PLACEHOLDER = b"@ROOT@"
RELEASES = sorted((path.name.removesuffix(".tar.xz") for path in FOLDER.glob("[0-9]*.tar.xz")), key=Version)
LAYOUTS = "layouts"  # the archive of `layouts.py`
# An unfinished annotation, and the notes that its rater has not yet sent with a verdict.
ANNOTATE = "annotate data.path=responses.jsonl annotate.mode=compare annotate.port=0 run_dir=runs/annotate_half"
DRAFT = {"comment": "too short", "rewritten": "a red cat", "open": "rewritten"}


@cache
def _files(release: str) -> dict[str, bytes]:
    with tarfile.open(FOLDER / f"{release}.tar.xz") as archive:
        return {member.name: archive.extractfile(member).read() for member in archive}


def unpack(release: str, root: Path) -> None:
    """Write the data, the token cache and the runs of a release below `root`, as if they had been made there."""
    for name, content in _files(release).items():
        if name.endswith((".json", ".jsonl", ".yaml")) or "/.adapters/" in name:
            content = content.replace(ROOT_PLACEHOLDER, bytes(root))
        path = root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
    if release != LAYOUTS:
        _restamp_adapter(root)


def _restamp_adapter(root: Path) -> None:
    """An adapter's config has the absolute path of its base, so `unpack` changes a file that the merge has recorded."""
    path = root / "runs/merge/manifest.json"
    manifest = json.loads(path.read_text())
    content = (root / "runs/rm/model/adapter_config.json").read_bytes()
    for entry in manifest.get("made_from", {}).get("inputs", []):
        if stamp := entry["files"].get("adapter_config.json"):
            stamp.update(size=len(content), digest=sha256(content).hexdigest())
            path.write_text(json.dumps(manifest))


def read_json(release: str, name: str):
    """commands.json (run name -> command line) or interface.json."""
    return json.loads(_files(release)[name])


def rewind(run_dir: Path) -> None:
    """Turn a finished training run into one that was killed after its halfway checkpoint, the only one kept."""
    shutil.rmtree(run_dir / "model", ignore_errors=True)
    manifest = json.loads((run_dir / "manifest.json").read_text())
    manifest.update(status="running", output=None, metrics={}, finished=None)
    (run_dir / "manifest.json").write_text(json.dumps(manifest))
