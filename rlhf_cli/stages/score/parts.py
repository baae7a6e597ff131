"""Score the rows in parts, which the ranks share and a resumed run keeps."""

from __future__ import annotations

import json
from bisect import bisect
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import groupby
from pathlib import Path
from typing import Any, NamedTuple

from rlhf_cli.common.files import write_rows
from rlhf_cli.common.notices import notify
from rlhf_cli.common.presence import entries
from rlhf_cli.data.images import digest_of
from rlhf_cli.data.kept_images import with_kept_images
from rlhf_cli.data.prepare.summary import warn_of_skipped_rows
from rlhf_cli.data.read.sources import Position, Source
from rlhf_cli.data.rows import ParsedRow
from rlhf_cli.data.subsets import Benchmarks, Columns
from rlhf_cli.distributed.process import StopRequested
from rlhf_cli.distributed.ranks import broadcast_object
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import RewardConfig, ScoreConfig, SourceConfig, to_dict
from rlhf_cli.options.schema.reward import ANY_CONTEXT
from rlhf_cli.options.schema.source_types import GRADING, regraded_types
from rlhf_cli.reward.distributed import score_on_all_ranks
from rlhf_cli.reward.rewards import Rewards, nan_to_none
from rlhf_cli.reward.source import ScoredText
from rlhf_cli.stages.score.rows import SCORE_KEYS, located_rows, score_line
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.run.partial import Progress, source_keys
from rlhf_cli.training.run.session import Run

PART_BATCHES = 8  # batches in a part: enough texts to put like lengths together, few enough to lose with a kill


class Survey(NamedTuple):
    """The result of a first pass over all rows.

    Attributes:
        info: The manifest's entry of each source.
        images: A digest of all images; "" without any.
        starts: The first row of each part.
        skipped: The bad rows. Some, such as a mistyped image, are recognized only after earlier rows.
    """

    info: list[dict[str, Any]]
    images: str
    starts: list[Position]
    skipped: set[Position]
    benchmarks: Benchmarks


def survey_rows(data: SourceConfig, sources: list[Source], reward: RewardConfig) -> Survey:
    """Count and check all rows before any model is loaded. Raises DataError when there is nothing to score."""
    starts = []
    digests = bytearray()

    def columns() -> Iterator[tuple[str, Columns]]:
        rows = ((source.position, texts) for source, _, texts in located_rows(data, sources))
        for part in in_parts(rows, PART_BATCHES * reward.batch_size, reward.needs_groups):
            starts.append(part[0][0])
            for (source_number, _), texts in part:
                digests.extend(bytes.fromhex("".join(image.digest for text in texts for image in text.images)))
                yield sources[source_number].path, texts[0].columns

    benchmarks = Benchmarks(columns())
    if not starts:
        dropped = {reason: n for source in sources for reason, n in source.stats.dropped.items()}
        raise DataError(f"data.path: no row can be scored; dropped rows: {dropped or 'none'}")
    infos = [source.as_info() for source in sources]
    for info in infos:
        warn_of_skipped_rows(info)
    skipped = {position for source in sources for position in source.skipped}
    return Survey(infos, digest_of(bytes(digests)) if digests else "", starts, skipped, benchmarks)


def read_parts(
    data: SourceConfig, sources: list[Source], survey: Survey, numbers: set[int]
) -> Iterator[tuple[int, list[tuple[ParsedRow, list[ScoredText]]]]]:
    """Yield the parts with these numbers. No other row is parsed."""

    def part_of(position: Position) -> int:
        return bisect(survey.starts, position) - 1

    def is_wanted(position: Position) -> bool:
        return part_of(position) in numbers and position not in survey.skipped

    rows = located_rows(data, sources, is_wanted) if numbers else ()
    for number, part in groupby(rows, lambda row: part_of(row[0].position)):
        yield number, [(row, texts) for _, row, texts in part]


def made_from(run: Run[ScoreConfig], info: list[dict[str, Any]], images: str = "") -> dict[str, Any]:
    """What the scores depend on. `images` is their digest."""
    values, sources = to_dict(run.config), run.config.reward.sources
    for source in values["reward"]["sources"]:  # these only decide whether a text is rejected
        del source["strict_template"]
        if source["max_length"] == ANY_CONTEXT:
            source["max_length"] = None
    # One file must not mix the scores of two versions of a source.
    regraded = regraded_types(read_manifest(run.run_dir).get("grading", GRADING), [source.type for source in sources])
    return {name: GRADING[name] for name in regraded} | {
        "data": [entry["digest"] for entry in info] + ([images] if images else []),
        "options": [values["data"], values["reward"]],
        "sources": source_keys(run, [source.path for source in sources]),
    }


def discard_outdated_parts(run: Run[ScoreConfig], sources: list[Source], parts: Path, survey: Survey) -> None:
    """Remove the stored parts that are corrupt, lack the sources' values, or have rows that now parse differently."""
    outdated = set(entries(parts, "part_*.jsonl"))
    numbers = {number for number in range(len(survey.starts)) if part_path(parts, number) in outdated}
    for number, part in read_parts(run.config.data, sources, survey, numbers):
        path = part_path(parts, number)
        lines = [score_line(row, texts, [0.0] * len(texts), {}) for row, texts in part]
        expected = [_without_scores(line) for line in with_kept_images(lines, run.run_dir)]
        with suppress(ValueError, AttributeError):
            stored = [json.loads(line) for line in path.read_bytes().splitlines()]
            can_be_graded = all("by_source" in line for line in stored if "score" in line)
            if can_be_graded and list(map(_without_scores, stored)) == expected:
                outdated.remove(path)
    if outdated:
        notify("stale_file", f"{len(outdated)} stored parts no longer match the parsed rows; rescoring them")
    for path in outdated:
        path.unlink()


def _without_scores(line: dict[str, Any]) -> str:
    return json.dumps({key: value for key, value in line.items() if key not in SCORE_KEYS}, default=str)


def part_path(parts: Path, number: int) -> Path:
    return parts / f"part_{number:07d}.jsonl"


def score_parts(
    run: Run[ScoreConfig],
    sources: list[Source],
    rewards: Rewards,
    parts: Path,
    survey: Survey,
    progress: Progress,
) -> None:
    """Score this rank's parts that are not written yet. Raises StopRequested on all ranks when one is asked to stop."""
    ranks = run.ranks
    together = rewards.has_central_source  # all ranks then work on every part
    written = broadcast_object(set(entries(parts, "part_*.jsonl")))
    mine = range(ranks.rank, len(survey.starts), ranks.world_size)
    scored_here = range(len(survey.starts)) if together else mine
    missing = {number for number in scored_here if part_path(parts, number) not in written}
    with suppress(StopRequested):  # raised on all ranks below
        for number, part in read_parts(run.config.data, sources, survey, missing):
            batch = [text for _, texts in part for text in texts]
            if together:
                scores = score_on_all_ranks(rewards, batch, ranks, progress.advance)
            else:
                scores = rewards.score(batch, progress.advance)
            values = nan_to_none(scores.total)
            by_source = {name: nan_to_none(found) for name, found in scores.by_source.items()}
            lines, end = [], 0
            for row, texts in part:
                start, end = end, end + len(texts)
                apart = {name: found[start:end] for name, found in by_source.items()}
                lines.append(score_line(row, texts, values[start:end], apart))
            if number in mine:
                write_rows(part_path(parts, number), with_kept_images(lines, run.run_dir))
    run.raise_if_stop_requested()


def in_parts[T](
    rows: Iterable[tuple[T, list[ScoredText]]], size: int, whole_groups: bool
) -> Iterator[list[tuple[T, list[ScoredText]]]]:
    """Parts of `size` rows. With `whole_groups` a part also takes the following rows that have its last prompt."""
    part: list[tuple[T, list[ScoredText]]] = []
    last_prompt = None
    for row, texts in rows:
        if len(part) >= size and not (whole_groups and last_prompt and texts[0].prompt == last_prompt):
            yield part
            part = []
        part.append((row, texts))
        last_prompt = texts[0].prompt
    if part:
        yield part
