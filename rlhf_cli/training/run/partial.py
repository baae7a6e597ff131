"""Partial results and progress of the stages without checkpoints (score, generate, evaluate)."""

from __future__ import annotations

import json
import shutil
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from rlhf_cli.common.files import digest_file, digest_tree, write_json
from rlhf_cli.common.notices import KEPT, kept_with, notify
from rlhf_cli.common.presence import entries, exists, is_dir, is_file
from rlhf_cli.distributed.process import StopRequested
from rlhf_cli.distributed.ranks import broadcast_object
from rlhf_cli.errors import ModelError
from rlhf_cli.options.schema import to_dict
from rlhf_cli.runs.input_files import code_digests, named_inputs, recorded_inputs
from rlhf_cli.runs.variables import with_variable_values
from rlhf_cli.store.artifacts import find
from rlhf_cli.store.base_record import digest_base
from rlhf_cli.store.layout import PARTS, PARTS_VERSION, PARTS_VERSION_FILE
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.run.result_key import result_key
from rlhf_cli.training.run.session import Run

MADE = "made.json"
FIRST_CODE = "code.json"  # in PARTS, see `code_key`


def open_unfinished(run: Run, made_from: Any, *, alone: bool = True) -> Path:
    """Where unfinished results are kept: a directory that an earlier start from the same inputs may have begun to fill.
    Rank 0 only.

    made_from: plain values, digests of files and models among them. alone: results of all other inputs are removed.
    """
    root = run.run_dir / PARTS
    by_content = _without_paths(made_from, _contents(run))
    parts = root / result_key(with_variable_values(by_content, to_dict(run.config)))
    others = [path for path in entries(root, "*") if is_dir(path) and path != parts]
    if alone and others:
        notify("stale_file", "the data, a model or a grader has changed; discarding the partial results of this run")
        for other in others:
            shutil.rmtree(other)
    parts.mkdir(parents=True, exist_ok=True)
    write_json(root / PARTS_VERSION_FILE, {"version": PARTS_VERSION})
    return parts


def _contents(run: Run) -> dict[str, str]:
    """For the path of each local input as the config has it, the digests of its files."""
    recorded = recorded_inputs(run.run_dir, read_manifest(run.run_dir))
    named = [entry for entry in named_inputs(to_dict(run.config)) if entry.option in recorded] if recorded else []
    return {entry.path: " ".join(stamp["digest"] for stamp in recorded[entry.option].files.values()) for entry in named}


def _without_paths(value: Any, contents: dict[str, str]) -> Any:
    """Replace PATH, PATH:LINE and PATH:FUNCTION, so that results stay valid when an input moves."""
    if isinstance(value, dict):
        return {key: _without_paths(entry, contents) for key, entry in value.items()}
    if isinstance(value, list | tuple):
        return [_without_paths(entry, contents) for entry in value]
    if isinstance(value, str) and (path := value.partition(":")[0]) in contents:
        return contents[path] + value.removeprefix(path)
    return value


def input_digest(run: Run, path: str | None) -> str:
    """Digest of the file or model that a config names, with an adapter's base; "" for none, and for a Hub id."""
    place = Path(path).expanduser().resolve() if path else None
    if place is None or not exists(place):
        return ""
    of_runs = {entry["run_dir"]: entry["digest"] for entry in read_manifest(run.run_dir)["parents"]}
    digest = of_runs.get(str(place)) or (digest_file(place) if is_file(place) else digest_tree(place))
    with suppress(ModelError):  # it is no model
        found = find(place)
        if found.base and is_dir(Path(found.base)):
            digest += "".join(digest_base(found.base).values())
    return digest


def code_key(run: Run, option: str) -> str:
    """The part of a key that covers an option's Python file with the modules that it imports. Rank 0 only.

    It is empty for the code that the run first saw.
    """
    digests = code_digests(recorded_inputs(run.run_dir, read_manifest(run.run_dir)), option)
    path = run.run_dir / PARTS / FIRST_CODE
    first = json.loads(path.read_text(encoding="utf-8")) if is_file(path) else {}
    if digests and option not in first:
        write_json(path, first | {option: digests})
    return json.dumps(digests) if digests and first.get(option, digests) != digests else ""


def source_keys(run: Run, paths: Sequence[str | None]) -> list[str]:
    """For the path of each reward source, a key of its model or its code. Rank 0 only."""
    return [input_digest(run, path) + code_key(run, f"reward.sources[{i}].path") for i, path in enumerate(paths)]


def once[T](run: Run, made_from: Any, make: Callable[[], T]) -> T:
    """What `make` returns, plain values, the same on every rank; an earlier start may have made it. All ranks call it.

    made_from: see open_unfinished; what else was made stays.
    """
    folder = Path()
    known = []
    if run.ranks.is_main:
        folder = open_unfinished(run, made_from, alone=False)
        if is_file(folder / MADE):
            known = [json.loads((folder / MADE).read_text(encoding="utf-8"))]
        else:
            shutil.rmtree(folder / KEPT, ignore_errors=True)  # of an unfinished attempt
    folder, known = broadcast_object((folder, known))
    with kept_with(folder):
        made: T = known[0] if known else make()
    if run.ranks.is_main and not known:
        write_json(folder / MADE, made)
    return made


class Progress:
    """Shows how far all ranks are, taking the others to be as far as this one. unit: what is counted."""

    def __init__(self, run: Run, done: int, total: int, unit: str, weight: float = 1.0):
        """done: by earlier starts; weight: how much a call of `advance` counts for each thing that it is told of."""
        self.run, self.first, self.total, self.unit, self.weight = run, done, total, unit, weight
        self.mine, self.began = 0.0, time.monotonic()
        if run.display is not None:
            if done:
                run.say(f"{done:,} of {total:,} {unit}s are done already")
            run.display.stop()
            run.display.start(done, total, unit)

    def advance(self, count: int) -> None:
        """So much more is done on this rank. Raises StopRequested."""
        if self.run.watch.requested:
            raise StopRequested
        self.mine += count * self.weight
        done = self.first + round(self.mine * self.run.ranks.world_size)
        self.show(min(self.total - 1, done))  # the last one is not done before every rank says so

    def show(self, done: int) -> None:
        """`done` are done."""
        if self.run.display is not None:
            rate = (done - self.first) / max(1e-9, time.monotonic() - self.began)
            self.run.display.step(done, {f"{self.unit}s/s": f"{rate:,.1f}"})
