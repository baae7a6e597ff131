"""The preference data that follows from scores.jsonl."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Container, Hashable, Iterable, Iterator, Sequence
from itertools import groupby
from pathlib import Path
from typing import Any, NamedTuple

from rlhf_cli.common.files import write_rows
from rlhf_cli.data.parse.samples import endings_column, unfinished_endings
from rlhf_cli.data.rows import template_columns
from rlhf_cli.reward.problems import ProblemKeys
from rlhf_cli.stages.score.results import read_lines
from rlhf_cli.stages.score.rows import scored_responses
from rlhf_cli.store.layout import COMPARISONS


class _Scored(NamedTuple):
    score: float
    ending: str | None


def write_comparisons(
    run_dir: Path, needs: Sequence[tuple[str, ...]] = (), is_relative: bool = False, skipped: Container[int] = ()
) -> int:
    """Rank the different responses of each problem, pair or ranking, unless all score the same. Returns the count.

    Args:
        is_relative: The scores include win rates within consecutive rows, which say nothing about other rows.
        skipped: The indices of lines to omit.
    """
    prompts: dict[Hashable, dict[str, Any]] = {}
    by_group: defaultdict[Hashable, dict[str, _Scored]] = defaultdict(dict)
    lines = (line for index, line in enumerate(read_lines(run_dir)) if index not in skipped)
    for group, line in _with_groups(lines, ProblemKeys(needs), is_relative):
        responses, scores, _ = scored_responses(line)
        endings = unfinished_endings(line, len(responses))
        for response, score, ending in zip(responses, scores, endings, strict=True):
            if response is not None and score is not None:
                prompts.setdefault(
                    group, {"prompt": line["prompt"]} | template_columns(line) if "prompt" in line else {}
                )
                by_group[group][json.dumps(response)] = _Scored(score, ending)
    rankings = [
        _ranking(prompts[group], scored)
        for group, scored in by_group.items()
        if len({score for score, _ in scored.values()}) > 1
    ]
    write_rows(run_dir / COMPARISONS, rankings)
    return len(rankings)


def _with_groups(
    lines: Iterable[dict[str, Any]], problem_of: ProblemKeys, is_relative: bool
) -> Iterator[tuple[Hashable, dict[str, Any]]]:
    """Each line with a key that it shares with the lines whose scores it can be compared with."""
    for problem, consecutive in groupby(enumerate(lines), lambda row: "prompt" in row[1] and problem_of(row[1])):
        rows = list(consecutive)
        # A judge grades a response without a rival, and grades are comparable throughout the file.
        group = (problem, rows[0][0] if is_relative and len(rows) > 1 else None)
        for number, line in rows:
            yield group if "score" in line else number, line


def _ranking(prompt: dict[str, Any], scored: dict[str, _Scored]) -> dict[str, Any]:
    """A row of comparisons.jsonl, from the scores of responses in JSON. Two texts without a prompt stay a pair."""
    if prompt:
        scores, endings = zip(*scored.values(), strict=True)
        return {**prompt, "responses": list(map(json.loads, scored)), "scores": list(scores), **endings_column(endings)}
    rejected, chosen = map(json.loads, sorted(scored, key=lambda response: scored[response].score))
    return {"chosen": chosen, "rejected": rejected}
