"""The preference data that follows from scores.jsonl."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Container, Hashable, Iterable, Iterator, Sequence
from hashlib import blake2b
from itertools import groupby
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

from rlhf_cli.common.files import write_rows
from rlhf_cli.common.lines import row_at, scan_lines
from rlhf_cli.data.parse.samples import endings_column, unfinished_endings
from rlhf_cli.data.read.scored_runs import scored_responses
from rlhf_cli.data.rows import template_columns
from rlhf_cli.reward.problems import ProblemKeys
from rlhf_cli.stages.score.rows import OUTPUT
from rlhf_cli.store.layout import COMPARISONS


class _Scored(NamedTuple):
    """A response without its text, which is the one at `place` in the line at `offset`."""

    digest: bytes
    offset: int
    place: int
    score: float
    ending: str | None


class _Line(NamedTuple):
    """`problem` is None without a prompt, and `is_single` is false for a pair or a ranking."""

    offset: int
    problem: bytes | None
    is_single: bool
    responses: list[_Scored]


def write_comparisons(
    run_dir: Path, needs: Sequence[tuple[str, ...]] = (), is_relative: bool = False, skipped: Container[int] = ()
) -> int:
    """Rank the different responses of each problem, pair or ranking, unless all score the same. Returns the count.

    Args:
        is_relative: The scores include win rates within consecutive rows, which say nothing about other rows.
        skipped: The indices of lines to omit.
    """
    first_offsets: dict[Hashable, int] = {}
    by_group: defaultdict[Hashable, dict[bytes, _Scored]] = defaultdict(dict)
    for group, line in _with_groups(_lines(run_dir / OUTPUT, ProblemKeys(needs), skipped), is_relative):
        for response in line.responses:
            first_offsets.setdefault(group, line.offset)
            by_group[group][response.digest] = response
    groups = [group for group, scored in by_group.items() if len({each.score for each in scored.values()}) > 1]
    with (run_dir / OUTPUT).open("rb") as file:
        rankings = (_ranking(file, first_offsets[group], list(by_group[group].values())) for group in groups)
        write_rows(run_dir / COMPARISONS, rankings)
    return len(groups)


def _lines(path: Path, problem_of: ProblemKeys, skipped: Container[int]) -> Iterator[_Line]:
    for number, offset, row in scan_lines(path):
        assert row is not None
        if number - 1 in skipped:
            continue
        responses, scores, _ = scored_responses(row)
        endings = unfinished_endings(row, len(responses))
        scored = [
            _Scored(blake2b(json.dumps(response).encode(), digest_size=16).digest(), offset, place, score, ending)
            for place, (response, score, ending) in enumerate(zip(responses, scores, endings, strict=True))
            if response is not None and score is not None
        ]
        yield _Line(offset, problem_of(row) if "prompt" in row else None, "score" in row, scored)


def _with_groups(lines: Iterable[_Line], is_relative: bool) -> Iterator[tuple[Hashable, _Line]]:
    """Each line with a key that it shares with the lines whose scores it can be compared with."""
    for problem, consecutive in groupby(lines, lambda line: line.problem):
        rows = list(consecutive)
        # A judge grades a response without a rival, and grades are comparable throughout the file.
        group = (problem, rows[0].offset if is_relative and len(rows) > 1 else None)
        for line in rows:
            yield group if line.is_single else line.offset, line


def _ranking(file: BinaryIO, first_offset: int, scored: Sequence[_Scored]) -> dict[str, Any]:
    """A row of comparisons.jsonl, with the prompt of the line at `first_offset`. Two texts without one stay a pair."""
    first = row_at(file, first_offset)
    responses = [scored_responses(row_at(file, each.offset))[0][each.place] for each in scored]
    scores = [each.score for each in scored]
    if "prompt" in first:
        ranked = {"responses": responses, "scores": scores, **endings_column([each.ending for each in scored])}
        return {"prompt": first["prompt"]} | template_columns(first) | ranked
    chosen, rejected = responses if scores[0] > scores[1] else reversed(responses)
    return {"chosen": chosen, "rejected": rejected}
