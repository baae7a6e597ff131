"""`why_needed`: the one question that is asked before a checkpoint or a model is deleted.

An extension does not delete the models that it replaces: `versions.keep_result` sets them aside first.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from pathlib import Path
from typing import NamedTuple

from rlhf_cli.common.files import cached_digest, read_object
from rlhf_cli.common.notices import stored_notices
from rlhf_cli.store.bases import adapters_of
from rlhf_cli.store.layout import CHECKPOINTS, CHECKSUMS, MODELS, has_model
from rlhf_cli.store.manifest import has_result, read_manifest
from rlhf_cli.store.reading import is_being_read
from rlhf_cli.store.versions import current_place, is_set_aside


class Reader(NamedTuple):
    """A run, with the paths of its inputs and the digests and sizes of their files."""

    run_dir: Path
    paths: Collection[Path]
    digests: Collection[str]
    sizes: Collection[int | None]


def why_needed(weights: Path, readers: Sequence[Reader] = ()) -> str | None:
    """Return why a folder of weights must stay, although its own run has no more use for it.

    Args:
        weights: A folder in checkpoints/, or a model of a set-aside run.
        readers: Runs that may have read them without leaving a trace there.
    """
    if weights.parent.name == CHECKPOINTS:
        run = weights.parents[1]
        reason = _why_checkpoint(run, weights)
    else:
        run = weights.parent
        reason = _why_model(run)
    others = (reader for reader in readers if reader.run_dir != run and _has_read(reader, run, weights))
    return reason or next((f"{shown(reader.run_dir)} has read it" for reader in others), None)


def _why_checkpoint(run: Path, folder: Path) -> str | None:
    if is_being_read(folder):  # first, since a reader writes the model before it lets go
        return "another command is reading it"
    lacks_model = any(notice.name == "model_not_saved" for notice in stored_notices(read_manifest(run)))
    if lacks_model and not is_superseded(run):
        return "the run could not save all of its models, so it may be their only copy"
    if has_model(folder):
        return _why_base(folder) or "it has been used as a model, so a run elsewhere may need it"
    if any(path.resolve().is_relative_to(folder.resolve()) for name in MODELS for path in (run / name).glob("*")):
        return "the run's result links to it"
    return None


def _why_model(run: Path) -> str | None:
    if not is_superseded(run):
        return f"{shown(current_place(run))}, which replaces it, has no finished result"
    return _why_base(run)


def _why_base(owner: Path) -> str | None:
    adapters = adapters_of(owner)
    return f"it is the base of an adapter that was trained in {shown(adapters[0])}" if adapters else None


def _has_read(reader: Reader, run: Path, folder: Path) -> bool:
    """Recognize the weights by their digests, which survive a move, or by the end of their path."""
    is_result = folder.name == "model"
    stamps = read_manifest(run).get("output_files") or {} if is_result else {}
    digests = read_object(folder / "digests.json") | {name: stamp.get("digest") for name, stamp in stamps.items()}
    if any(str(digest) in reader.digests for name, digest in digests.items() if name.endswith(".safetensors")):
        return True
    if _has_read_checksummed(reader, folder):
        return True
    names = [run.name]
    if not stamps:  # otherwise that name now leads to the model of the new run
        names.append(current_place(run).name)
    endings = [(name, *folder.relative_to(run).parts) for name in names]
    if is_result:
        endings += [(name,) for name in names]
    return any(path.parts[-len(ending) :] == ending for path in reader.paths for ending in endings)


def _has_read_checksummed(reader: Reader, checkpoint: Path) -> bool:
    """A reader records the SHA-256 of all weights, which the checkpoint does not store. One file of them suffices."""
    files = (checkpoint / name for name in read_object(checkpoint / CHECKSUMS) if name.endswith(".safetensors"))
    sizes = sorted((file.stat().st_size, file) for file in files if file.is_file())
    smallest = next((file for size, file in sizes if size in reader.sizes), None)
    return smallest is not None and cached_digest(smallest) in reader.digests


def is_superseded(run: Path) -> bool:
    """Return whether a run is set aside, and the run in its place has a usable result."""
    place = current_place(run)
    return is_set_aside(run) and has_result(place) and not read_manifest(place).get("failure")


def shown(path: Path) -> Path:
    return path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path
