"""The responses of a RAFT iteration on disk, from which an interrupted iteration resumes."""

from __future__ import annotations

import base64
import json
import shutil
from collections.abc import Iterable, Sequence
from dataclasses import replace
from hashlib import blake2b
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from rlhf_cli.common import presence
from rlhf_cli.common.files import directory_aside, json_lines, write_json, write_rows
from rlhf_cli.data.kept_images import with_kept_images
from rlhf_cli.data.prepare.prompts import Prompt
from rlhf_cli.data.sample import Sample
from rlhf_cli.errors import CheckpointError
from rlhf_cli.rollout import storage
from rlhf_cli.rollout.engine import EngineName
from rlhf_cli.rollout.storage import Row
from rlhf_cli.training.rl.engine_check import EngineGap

REWARD_STATS = "reward_stats.json"
ENGINE_GAP = "engine_gap.json"
HELD_OUT = ".held_out"  # without a suffix, so that no pattern for training data matches it


class Lines(NamedTuple):
    """Some responses as they are in generated.jsonl and selected.jsonl."""

    generated: bytes
    selected: bytes


def discard_iterations_after(run_dir: Path, iteration: int) -> None:
    """Remove the responses and scores of later iterations, finished or not, so that they are generated again."""
    for folder in presence.entries(run_dir / "samples", "*iteration_*"):
        number = folder.name.rpartition("_")[2]
        if presence.is_dir(folder) and number.isdecimal() and int(number) > iteration:
            shutil.rmtree(folder)


def logprob_columns(sample: Sample, engine: EngineName) -> Row:
    """The engine's log-probabilities for a response's line. As decimals, they would triple its size."""
    if sample.logprobs is None:
        return {}
    return {"engine": engine, "logprobs": base64.b64encode(sample.logprobs.astype("<f4").tobytes()).decode()}


def with_logprobs(sample: Sample, row: Row, engine: EngineName, version: int) -> Sample:
    """Add the `logprob_columns` of a row, unless they are another engine's."""
    if row.get("engine") != engine:
        return sample
    logprobs = np.frombuffer(base64.b64decode(row["logprobs"]), "<f4")
    return replace(sample, logprobs=logprobs, versions=np.full(len(logprobs), version, np.int32))


class ResponseStore:
    """The responses of one iteration on disk (1 is the first, as in metrics.jsonl).

    request: what is generated; all of it is checked when a run resumes. prompts: of each response. partial: the
    directory while responses are generated; finished: afterwards.
    """

    def __init__(self, run_dir: Path, iteration: int, request: dict[str, Any], prompts: Sequence[Prompt] = ()):
        samples = run_dir / "samples"
        name = f"iteration_{iteration:02d}"
        self.request = request
        self.partial = samples / f".{name}"
        self.finished = samples / name
        self.prompts = prompts
        self.run_dir = run_dir

    def begin(self) -> bool:
        """Whether all responses are written, scored and ranked. If not, make room for them, or go on with what an
        earlier start has left. Rank 0 only.

        Raises CheckpointError when that was another request: other prompts, or another number of responses.
        """
        path = self.partial / "request.json"
        finished = presence.is_dir(self.finished)
        responses = [] if finished else presence.entries(self.partial, "*.jsonl")
        if any(file.stat().st_size for file in responses) and presence.is_file(path):
            self._check_request(path)
            return False
        shutil.rmtree(self.partial, ignore_errors=True)
        if not finished:
            write_json(path, self.request)
        return finished

    def written(self) -> dict[int, Row]:
        """Return the responses so far by their number. Of a finished iteration, these are only the held-out ones."""
        if presence.is_dir(self.finished):
            return {row["sample"]: row for row in storage.complete_rows(self.finished / HELD_OUT)}
        return storage.read_responses(self.partial)

    def add_scores(self, part: Row) -> None:
        """Keep the scores of some responses: `first` is the number of the first, `by_source` has lists,
        and `stats` has the reward sources' statistics so far. Rank 0 only."""
        with storage.open_to_append(self.partial / "scored.jsonl") as file:
            file.write(json.dumps(part) + "\n")

    def scores(self) -> dict[int, Row]:
        """first -> what add_scores kept."""
        return {part["first"]: {"stats": {}} | part for part in storage.complete_rows(self.partial / "scored.jsonl")}

    def scores_of(self, parts: Sequence[range]) -> dict[range, Row | None]:
        """What add_scores kept for exactly the responses of each part, or else None.

        Parts of another size, as from another number of ranks, are scored again.
        """
        stored = self.scores()
        found = {}
        for part in parts:
            is_stored = part.start in stored and {*map(len, stored[part.start]["by_source"].values())} == {len(part)}
            found[part] = stored[part.start] if is_stored else None
        return found

    def serialize(self, rows: Iterable[Row]) -> Lines:
        """Prepare rows for `finish`, and keep their images. Any rank may call it."""
        lines = [(json_lines([row]).encode(), row["kept"]) for row in with_kept_images(rows, self.run_dir)]
        return Lines(b"".join(line for line, _ in lines), b"".join(line for line, is_kept in lines if is_kept))

    def finish(
        self,
        groups: Iterable[Lines],
        held_out: Sequence[Row] = (),
        reward_stats: Row | None = None,
        gap: EngineGap | None = None,
    ) -> None:
        """Replace the parts by the final files. Rank 0 only."""
        with directory_aside(self.finished) as aside:
            with (aside / "generated.jsonl").open("wb") as generated, (aside / "selected.jsonl").open("wb") as selected:
                for lines in groups:
                    generated.write(lines.generated)
                    selected.write(lines.selected)
            if held_out:
                write_rows(aside / HELD_OUT, held_out)
            write_json(aside / REWARD_STATS, reward_stats or {})
            if gap is not None:
                write_json(aside / ENGINE_GAP, gap._asdict())
            write_json(aside / "request.json", self.request | {"prompts": self._prompts_digest()})
        shutil.rmtree(self.partial)

    def generated(self) -> list[Row]:
        """All rows of a finished iteration, in order. Raises CheckpointError for damaged ones, or another request's."""
        path = self.finished / "generated.jsonl"
        try:
            self._check_request(self.finished / "request.json")
            rows = [json.loads(line) for line in path.read_bytes().splitlines()]
            if [row["sample"] for row in rows] != list(range(self.request["num_samples"])):
                raise ValueError("some responses are missing")
        except (OSError, ValueError, KeyError, TypeError) as error:
            raise CheckpointError(
                f"{path} is corrupt ({error}); restore it, or remove {self.finished} to generate this iteration again"
            ) from None
        return rows

    def reward_stats(self) -> Row:
        """The statistics given to `finish`, if any. Raises CheckpointError."""
        return self._read_optional(REWARD_STATS)

    def engine_gap(self) -> EngineGap | None:
        """The gap given to `finish`, if any. Raises CheckpointError."""
        stored = self._read_optional(ENGINE_GAP)
        return EngineGap(**stored) if stored else None

    def _read_optional(self, name: str) -> Row:
        path = self.finished / name
        try:
            return json.loads(path.read_bytes()) if presence.is_file(path) else {}
        except ValueError as error:
            raise CheckpointError(
                f"{path} is corrupt ({error}); restore it, or remove it to resume without these metrics"
            ) from None

    def has_same_prompts(self) -> bool:
        """Whether the finished iteration is known to have been generated for `prompts`."""
        stored = json.loads((self.finished / "request.json").read_text(encoding="utf-8")).get("prompts")
        return bool(stored == self._prompts_digest())

    def _prompts_digest(self) -> str:
        """Of the rows and their own tokens and images, without what an environment adds to them."""
        distinct = {id(prompt): prompt for prompt in self.prompts}
        entries = {
            key: json.dumps([prompt.row_number, prompt.token_ids.tolist(), *(image.digest for image in prompt.images)])
            for key, prompt in distinct.items()
        }
        content = ", ".join(entries[id(prompt)] for prompt in self.prompts)
        return blake2b(f"[{content}]".encode(), digest_size=16).hexdigest()

    def _check_request(self, path: Path) -> None:
        """Raise CheckpointError when what is on disk belongs to another request."""
        stored = json.loads(path.read_text(encoding="utf-8"))
        differing = [name for name, value in self.request.items() if stored.get(name) != value]
        if differing:
            raise CheckpointError(
                f"{path.parent} holds responses of another run ({', '.join(differing)} differ); restore the data,"
                " remove that directory, or use another run_dir"
            )
