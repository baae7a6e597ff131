"""`why_needed`: the one question that is asked before a checkpoint or a model is deleted.

An extension does not delete the models that it replaces: `versions.keep_result` sets them aside first.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import NamedTuple

from rlhf_cli.common.files import cached_digest, read_object
from rlhf_cli.common.notices import stored_notices
from rlhf_cli.common.presence import entries, is_file
from rlhf_cli.store.bases import adapters_of
from rlhf_cli.store.layout import CHECKPOINTS, CHECKSUMS, MODELS, has_model
from rlhf_cli.store.manifest import has_result, read_manifest
from rlhf_cli.store.reading import is_being_read
from rlhf_cli.store.versions import MAX_MODEL_DEPTH, current_place, is_set_aside


class Reader(NamedTuple):
    """A run, with the paths of its inputs and the digests and sizes of their files."""

    run_dir: Path
    paths: Collection[Path]
    digests: Collection[str]
    sizes: Collection[int | None]


class Readers:
    """An index of runs by their inputs."""

    def __init__(self, readers: Iterable[Reader]):
        self._by_digest: defaultdict[str, set[Path]] = defaultdict(set)
        self._by_size: defaultdict[int | None, set[Path]] = defaultdict(set)
        self._by_ending: defaultdict[tuple[str, ...], set[Path]] = defaultdict(set)
        for reader in readers:
            for digest in reader.digests:
                self._by_digest[digest].add(reader.run_dir)
            for size in reader.sizes:
                self._by_size[size].add(reader.run_dir)
            for path in reader.paths:
                for length in range(1, MAX_MODEL_DEPTH + 1):
                    self._by_ending[path.parts[-length:]].add(reader.run_dir)

    def of(self, run: Path, folder: Path) -> set[Path]:
        """Return the other runs that have read these weights, by their digests, which survive a move, or their path."""
        is_result = folder.name == "model"
        stamps = read_manifest(run).get("output_files") or {} if is_result else {}
        digests = read_object(folder / "digests.json") | {name: stamp.get("digest") for name, stamp in stamps.items()}
        names = [run.name]
        if not stamps:  # otherwise that name now leads to the model of the new run
            names.append(current_place(run).name)
        endings = [(name, *folder.relative_to(run).parts) for name in names]
        if is_result:
            endings += [(name,) for name in names]
        found = [self._by_digest[str(digest)] for name, digest in digests.items() if name.endswith(".safetensors")]
        found += [self._by_ending[ending] for ending in endings]
        return self._of_checksummed(run, folder).union(*found) - {run}

    def _of_checksummed(self, run: Path, checkpoint: Path) -> set[Path]:
        """A reader records the SHA-256 of all weights, which the checkpoint does not store. The smallest suffices."""
        files = (checkpoint / name for name in read_object(checkpoint / CHECKSUMS) if name.endswith(".safetensors"))
        found: set[Path] = set()
        checked = {run}
        for size, file in sorted((file.stat().st_size, file) for file in files if is_file(file)):
            if candidates := self._by_size[size] - checked:
                found |= candidates & self._by_digest[cached_digest(file)]
                checked |= candidates
        return found


def why_needed(weights: Path, readers: Readers | None = None) -> str | None:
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
    if not reason and readers and (others := readers.of(run, weights)):
        return f"{shown(min(others))} has read it"
    return reason


def _why_checkpoint(run: Path, folder: Path) -> str | None:
    if is_being_read(folder):  # first, since a reader writes the model before it lets go
        return "another command is reading it"
    lacks_model = any(notice.name == "model_not_saved" for notice in stored_notices(read_manifest(run)))
    if lacks_model and not is_superseded(run):
        return "the run could not save all of its models, so it may be their only copy"
    if has_model(folder):
        return _why_base(folder) or "it has been used as a model, so a run elsewhere may need it"
    if any(path.resolve().is_relative_to(folder.resolve()) for name in MODELS for path in entries(run / name, "*")):
        return "the run's result links to it"
    return None


def _why_model(run: Path) -> str | None:
    if not is_superseded(run):
        return f"{shown(current_place(run))}, which replaces it, has no finished result"
    return _why_base(run)


def _why_base(owner: Path) -> str | None:
    adapters = adapters_of(owner)
    return f"it is the base of an adapter that was trained in {shown(adapters[0])}" if adapters else None


def is_superseded(run: Path) -> bool:
    """Return whether a run is set aside, and the run in its place has a usable result."""
    place = current_place(run)
    return is_set_aside(run) and has_result(place) and not read_manifest(place).get("failure")


def shown(path: Path) -> Path:
    return path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path
