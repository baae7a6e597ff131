"""Resumable checkpoints: checkpoints/step_00000500 with everything that a run needs to go on; and random numbers.

    <name>/...          one directory per part, such as the engine's optimizer state
    rng-00000.json      random number generators of each rank
    loop_state.json     schema version, step, world size, and what the training loop wants to find again
    checksums.json      XXH3-128 of the parts' and the generators' files
    digests.json        SHA-256 of the two files above; written last. Every release can verify it, and so rejects a
                        newer format instead of taking it for corrupt and starting over

A checkpoint is written under a temporary name and renamed when it is complete, so that a process killed at any moment
leaves the older ones valid. All ranks must see the same directory.
"""

from __future__ import annotations

import json
import random
import shutil
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from itertools import zip_longest
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from safetensors import SafetensorError
from xxhash import xxh3_128

from rlhf_cli.common.files import check_space, digest_file, digest_files, follow_umask, put_in_place, sync, write_json
from rlhf_cli.common.notices import notify
from rlhf_cli.common.presence import entries, is_dir, is_file
from rlhf_cli.distributed.ranks import LOADING, SAVING, Ranks, barrier, broadcast_object, gather_objects, memory_phase
from rlhf_cli.errors import CheckpointError, RunFailed
from rlhf_cli.store.bases import carry_model
from rlhf_cli.store.layout import (
    CHECKPOINTS,
    CHECKSUMS,
    DIGESTS,
    LOOP_STATE,
    PARTIAL_PREFIX,
    has_model,
    unnamed_checkpoints,
)
from rlhf_cli.store.needed import why_needed
from rlhf_cli.store.reading import excluding_readers
from rlhf_cli.store.upgrade import upgrade_loop_state

SCHEMA_VERSION = 3  # before 3, digests.json lists all files; in 1, optimizer state always has Adam's moments
OLD = ".old-"  # before the name of a checkpoint that is being replaced
HEADROOM_BYTES = 64 * 2**20  # index, RNG and loop state, and room for the log files beside them

WRITE_FAILURES = (OSError, SafetensorError, RunFailed)  # safetensors reports a full disk as an error of its own


class CheckpointPart(NamedTuple):
    """A directory of a checkpoint. write, read: called with it on all ranks; one that cannot write raises after its
    collectives. num_bytes: over all ranks."""

    write: Callable[[Path], None]
    read: Callable[[Path], None]
    num_bytes: int


Parts = Mapping[str, CheckpointPart]


def step_dir(run_dir: Path, step: int) -> Path:
    return run_dir / CHECKPOINTS / f"step_{step:08d}"


def saved_state(path: Path) -> dict[str, Any]:
    """Read the training loop's state from a checkpoint, in today's form."""
    return upgrade_loop_state(json.loads((path / LOOP_STATE).read_text(encoding="utf-8"))["loop"])


@memory_phase(SAVING)
def save(run_dir: Path, step: int, ranks: Ranks, parts: Parts, loop_state: dict[str, Any], keep: int) -> None:
    """Write checkpoints/step_<step> and remove older ones beyond the newest `keep`. All ranks call it.

    A checkpoint of the same step is replaced, unless another command is reading it. The run can resume from either.

    Args:
        loop_state: JSON values, the same on all ranks.

    Raises:
        RunFailed: On every rank, if the disk has too little space or a write fails. Nothing is left of the attempt,
            unless only the renaming has failed.
    """
    root = run_dir / CHECKPOINTS
    final = step_dir(run_dir, step)
    aside = root / f"{PARTIAL_PREFIX}{final.name}"
    with failing_together():
        if ranks.is_main:
            num_bytes = sum(part.num_bytes for part in parts.values())
            check_space(root, num_bytes + HEADROOM_BYTES, "a checkpoint")
            shutil.rmtree(aside, ignore_errors=True)
            for directory in (aside, *(aside / name for name in parts)):
                directory.mkdir()
    with ExitStack() as locks:
        try:
            checksums = _write_files(aside, ranks, parts)
            with failing_together():
                is_free = ranks.is_main and locks.enter_context(excluding_readers(final))
                if is_free:
                    state = {"schema_version": SCHEMA_VERSION, "step": step, "world_size": ranks.world_size}
                    write_json(aside / LOOP_STATE, state | {"loop": loop_state})
                    seal(aside, final, checksums)
        except RunFailed:
            if ranks.is_main:
                shutil.rmtree(aside, ignore_errors=True)  # a full disk: what is half written must not keep it full
            raise
        with failing_together():
            if is_free:
                _put_in_place(run_dir, aside, final)
                for path in superseded(run_dir, step, keep):
                    if path != final:
                        remove(path)
            elif ranks.is_main:
                shutil.rmtree(aside)


def _write_files(aside: Path, ranks: Ranks, parts: Parts) -> dict[str, str]:
    """Write the parts to the disk, and return the checksums of all ranks' files."""
    with failing_together():
        _write(aside, ranks, parts)
    files = broadcast_object([str(p.relative_to(aside)) for p in entries(aside, "**/*") if is_file(p)])
    checksums = {}
    with failing_together():
        for file in files[ranks.rank :: ranks.world_size]:
            follow_umask(aside / file)
            sync(aside / file)
            checksums[file] = _checksum(aside / file)
    return {file: digest for found in gather_objects(checksums) for file, digest in found.items()}


def _checksum(file: Path) -> str:
    return digest_file(file, xxh3_128)


def seal(aside: Path, final: Path, checksums: Mapping[str, str]) -> None:
    """Complete a checkpoint under its temporary name."""
    if why_needed(final):
        carry_model(final, aside)
    write_json(aside / CHECKSUMS, checksums)
    write_json(aside / DIGESTS, {file: digest_file(aside / file) for file in (LOOP_STATE, CHECKSUMS)})
    for directory in {(aside / file).parent for file in checksums}:
        sync(directory)


def _put_in_place(run_dir: Path, aside: Path, final: Path) -> None:
    for older in {*unnamed_checkpoints(run_dir)} - {aside}:  # or repeated failures would fill the disk
        shutil.rmtree(older)
    try:
        put_in_place(aside, final, final.with_name(OLD + final.name))
    except OSError as error:
        problem = f"the checkpoint {aside} is complete, but could not be renamed ({error})"
        raise RunFailed(f"{problem}; it is kept, and the same command resumes from it") from None


def _write(directory: Path, ranks: Ranks, parts: Parts) -> None:
    """What this rank writes: its share of the parts, and its random number generators."""
    failures: list[Exception] = []
    for name, part in parts.items():
        try:
            part.write(directory / name)
        except WRITE_FAILURES as error:
            failures.append(error)  # but the other ranks are in the next part's collectives by now
    if failures:
        raise failures[0]
    write_json(_rng_file(directory, ranks.rank), rng_state())


def newest_first(run_dir: Path) -> list[Path]:
    return sorted(entries(run_dir / CHECKPOINTS, "step_" + 8 * "[0-9]"), reverse=True)


def removable(run_dir: Path) -> list[Path]:
    """Return the checkpoints that nothing else needs, the newest first."""
    return [path for path in newest_first(run_dir) if not why_needed(path)]


def superseded(run_dir: Path, step: int, keep: int) -> list[Path]:
    """Return the checkpoints that one of this step replaces.

    They include those of later steps, which must be corrupt, or the run would have resumed from them.
    """
    paths = removable(run_dir)
    older = [path for path in paths if path < step_dir(run_dir, step)]
    return [path for path in paths if path not in older[: keep - 1]]


def remove(path: Path) -> None:
    """Delete a checkpoint, unless a reader has come since it was chosen.

    It is renamed first, so that a kill leaves nothing that looks like a checkpoint.
    """
    temp_dir = path.with_name(PARTIAL_PREFIX + path.name)
    shutil.rmtree(temp_dir, ignore_errors=True)
    with excluding_readers(path) as is_free:
        if not is_free or has_model(path):
            return
        with suppress(OSError):  # a full disk may have no space for the new name
            path = path.rename(temp_dir)
    (path / DIGESTS).unlink(missing_ok=True)
    shutil.rmtree(path)


@contextmanager
def failing_together(what: str = "a checkpoint") -> Iterator[None]:
    """When the body cannot write on one rank, all raise RunFailed; the others would wait for it until the timeout."""
    failure = None
    try:
        yield
    except RunFailed as error:
        failure = str(error)
    except WRITE_FAILURES as error:
        failure = f"could not write {what}: {error}"
    if failures := [text for text in gather_objects(failure) if text is not None]:
        raise RunFailed(failures[0])


def newest_valid(run_dir: Path) -> Path | None:
    """The newest checkpoint whose files all have their digests, or None. For one process only; others get the answer.

    Tidies up after a killed save first. A damaged checkpoint is reported and left where it is.
    """
    root = run_dir / CHECKPOINTS
    if not is_dir(root):
        return None
    for leftover in entries(root, f"{OLD}step_*"):
        final = root / leftover.name.removeprefix(OLD)
        if is_dir(final):
            shutil.rmtree(leftover)
        else:
            leftover.rename(final)  # killed between the two renames of `put_in_place`
    for leftover in entries(root, f"{PARTIAL_PREFIX}step_*"):
        final = root / leftover.name.removeprefix(PARTIAL_PREFIX)
        if find_damage(leftover) or not find_damage(final):
            shutil.rmtree(leftover)
        else:
            put_in_place(leftover, final, final.with_name(OLD + final.name))
    found = newest_first(run_dir)
    for path, older in zip_longest(found, found[1:]):
        damage = find_damage(path)
        if damage is None:
            return path
        then = f"falling back to {older.name}" if older else "there is no older checkpoint"
        notify("stale_file", f"checkpoint {path.name} is corrupt ({damage}); {then}")
    return None


def find_damage(path: Path) -> str | None:
    """What is wrong with a checkpoint's files, or None."""
    try:
        digests = json.loads((path / DIGESTS).read_text(encoding="utf-8"))
    except FileNotFoundError:
        return f"file {DIGESTS}: missing"
    except ValueError:
        return f"file {DIGESTS}: not readable"
    if not isinstance(digests, dict) or LOOP_STATE not in digests:
        return f"file {DIGESTS}: incomplete"
    if damage := _changed_file(path, digests, digest_file):
        return damage
    checksums = json.loads((path / CHECKSUMS).read_text(encoding="utf-8")) if CHECKSUMS in digests else {}
    return _changed_file(path, checksums, _checksum)


def _changed_file(path: Path, digests: Mapping[str, str], digest_of: Callable[[Path], str]) -> str | None:
    for file in digests:
        if not is_file(path / file):
            return f"file {file}: missing"
    for file, digest in zip(digests, digest_files((path / file for file in digests), digest_of), strict=True):
        if digest != digests[file]:
            return f"file {file}: digest differs"
    return None


@memory_phase(LOADING)
def load(path: Path, parts: Parts, ranks: Ranks, seed: int) -> bool:
    """Restore a checkpoint. All ranks call it.

    Returns whether every rank's random number generators go on where they were. On another world size than the one that
    saved them they are seeded from (seed, rank, step), which gives the same numbers at every such resume.
    """
    state = json.loads((path / LOOP_STATE).read_text(encoding="utf-8"))
    if state["schema_version"] not in range(1, SCHEMA_VERSION + 1):
        wrong = f"has format {state['schema_version']}, this version of rlhf reads formats up to {SCHEMA_VERSION}"
        advice = "finish the run with the version that started it, or start again in another run_dir"
        raise CheckpointError(f"{path}: {wrong}; {advice}")
    for name, part in parts.items():
        part.read(path / name)
    same_ranks: bool = state["world_size"] == ranks.world_size
    if same_ranks:
        set_rng_state(json.loads(_rng_file(path, ranks.rank).read_text(encoding="utf-8")))
    else:
        seed_everything(seed, ranks.rank, state["step"])
    barrier()
    return same_ranks


def _rng_file(path: Path, rank: int) -> Path:
    return path / f"rng-{rank:05d}.json"


# --- random numbers


def seed_everything(seed: int, *stream: int) -> None:
    """Seed every generator of this process from (seed, *stream): the same numbers give the same state in any process.

    stream separates what must not be correlated: pass the rank, and after a resume the step too.
    """
    # SeedSequence mixes all bits, so neighbouring seeds and ranks share nothing; torch and NumPy take 64 and 32 bits.
    words = np.random.SeedSequence([seed, *stream]).generate_state(4, np.uint64)
    random.seed(int(words[0]))
    np.random.seed(int(words[1]) & 0xFFFFFFFF)
    torch.manual_seed(int(words[2]) >> 1)  # also seeds CUDA; >> 1: it takes signed 64-bit numbers


def rng_state() -> dict[str, Any]:
    """The state of every generator of this process, of JSON values only (so that a checkpoint holds no pickle)."""
    name, keys, *rest = np.random.get_state(legacy=True)
    return {
        "python": random.getstate(),
        "numpy": [name, [int(key) for key in keys], *rest],
        "torch": torch.get_rng_state().numpy().tobytes().hex(),
        "cuda": torch.cuda.get_rng_state().numpy().tobytes().hex() if torch.cuda.is_available() else None,
    }


def set_rng_state(state: dict[str, Any]) -> None:
    """Put every generator back to what rng_state returned. A CUDA state is put back where there is CUDA."""
    version, internal, gauss = state["python"]
    random.setstate((version, tuple(internal), gauss))
    np.random.set_state(state["numpy"])
    torch.set_rng_state(_from_hex(state["torch"]))
    if state["cuda"] is not None and torch.cuda.is_available():
        torch.cuda.set_rng_state(_from_hex(state["cuda"]))


def _from_hex(text: str) -> torch.Tensor:
    return torch.frombuffer(bytearray.fromhex(text), dtype=torch.uint8)
