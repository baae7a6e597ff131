"""Score the rows in parts, which the ranks share and a resumed run keeps."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from rlhf_cli.common.files import write_rows
from rlhf_cli.common.notices import notify
from rlhf_cli.data.kept_images import with_kept_images
from rlhf_cli.data.read.sources import Source
from rlhf_cli.data.rows import ParsedRow
from rlhf_cli.distributed.process import StopRequested
from rlhf_cli.distributed.ranks import broadcast_object
from rlhf_cli.options.schema import ScoreConfig, to_dict
from rlhf_cli.options.schema.reward import ANY_CONTEXT
from rlhf_cli.options.schema.source_types import GRADING, regraded_types
from rlhf_cli.reward.distributed import score_on_all_ranks
from rlhf_cli.reward.rewards import Rewards, nan_to_none
from rlhf_cli.reward.source import ScoredText
from rlhf_cli.stages.score.rows import SCORE_KEYS, scorable_rows, score_line
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.run.partial import Progress, source_keys
from rlhf_cli.training.run.session import Run

PART_BATCHES = 8  # batches in a part: enough texts to put like lengths together, few enough to lose with a kill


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


def discard_outdated_parts(run: Run[ScoreConfig], sources: list[Source], parts: Path, whole_groups: bool) -> None:
    """Remove the stored parts that are corrupt, lack the sources' values, or have rows that now parse differently."""
    outdated = set(parts.glob("part_*.jsonl"))
    if not outdated:
        return
    size = PART_BATCHES * run.config.reward.batch_size
    for number, part in enumerate(in_parts(scorable_rows(run.config.data, sources), size, whole_groups)):
        path = part_path(parts, number)
        if path not in outdated:
            continue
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
    run: Run[ScoreConfig], sources: list[Source], rewards: Rewards, parts: Path, progress: Progress
) -> None:
    """Score this rank's parts that are not written yet. Raises StopRequested on all ranks when one is asked to stop."""
    ranks = run.ranks
    together = rewards.has_judge  # all ranks then work on every part
    size = PART_BATCHES * run.config.reward.batch_size
    written = broadcast_object(set(parts.glob("part_*.jsonl")))
    with suppress(StopRequested):  # raised on all ranks below
        for number, part in enumerate(in_parts(scorable_rows(run.config.data, sources), size, rewards.needs_groups)):
            path = part_path(parts, number)
            is_mine = number % ranks.world_size == ranks.rank
            if path in written or not (is_mine or together):
                continue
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
            if is_mine:
                write_rows(path, with_kept_images(lines, run.run_dir))
    run.raise_if_stop_requested()


def in_parts(
    rows: Iterable[tuple[ParsedRow, list[ScoredText]]], size: int, whole_groups: bool
) -> Iterator[list[tuple[ParsedRow, list[ScoredText]]]]:
    """Parts of `size` rows. With `whole_groups` a part also takes the following rows that have its last prompt."""
    part: list[tuple[ParsedRow, list[ScoredText]]] = []
    last_prompt = None
    for row, texts in rows:
        if len(part) >= size and not (whole_groups and last_prompt and texts[0].prompt == last_prompt):
            yield part
            part = []
        part.append((row, texts))
        last_prompt = texts[0].prompt
    if part:
        yield part
