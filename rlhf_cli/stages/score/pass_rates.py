"""The problems of the scored responses with their pass rates, as prompts for RL."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from rlhf_cli.common.files import write_rows
from rlhf_cli.data.kept_images import with_kept_images
from rlhf_cli.data.parse.media_mentions import with_ignored_media
from rlhf_cli.data.parse.samples import CORRECT, PROBLEM_NUMBER
from rlhf_cli.data.prepare.prompts import REFERENCE
from rlhf_cli.data.read.sources import Position
from rlhf_cli.data.rows import PROMPT_ROW, prompt_value, transcript_columns
from rlhf_cli.data.subsets import with_benchmark
from rlhf_cli.options.schema import SourceConfig
from rlhf_cli.reward.columns import IS_REPLY, cells_to_store, with_ignored_images
from rlhf_cli.reward.function.arguments import is_conversational, prompt_messages
from rlhf_cli.reward.quality.accuracy_table import GRADE_COLUMNS, Grade
from rlhf_cli.reward.source import REASONING_MARKS, STARTS_IN_REASONING, ScoredText
from rlhf_cli.stages.score.rows import located_rows

PROBLEMS = "problems.jsonl"
SOMETIMES_SOLVED = "sometimes_solved.jsonl"
# The columns that describe a response, in the files of `generate` and of a stage with a verifier.
GENERATED = ("policy", PROMPT_ROW, "sample", "ending", "num_tokens", REASONING_MARKS, STARTS_IN_REASONING)
GRADED = ("score", "by_source", *GRADE_COLUMNS)

Row = dict[str, Any]


@dataclass(slots=True)
class _Count:
    first_row: Position
    benchmark: str
    num_scored: int = 0
    num_correct: int = 0


class PassRates:
    """Counts the correct responses to each problem, of all policies together."""

    def __init__(self) -> None:
        self._counts: dict[int, _Count] = {}

    def add(self, position: Position, grade: Grade) -> None:
        count = self._counts.setdefault(grade.problem_number, _Count(position, grade.benchmark))
        count.num_scored += grade.correct is not None
        count.num_correct += grade.correct is True

    def write(self, data: SourceConfig, run_dir: Path) -> dict[str, float]:
        """Write both files, if there are problems. Returns their numbers of rows."""
        if not self._counts:
            return {}
        write_rows(run_dir / PROBLEMS, self._rows(data, run_dir))
        with (run_dir / PROBLEMS).open(encoding="utf-8") as file:
            rows = (row for row in map(json.loads, file) if 0 < (row["pass_rate"] or 0) < 1)
            write_rows(run_dir / SOMETIMES_SOLVED, rows)
        num_mixed = sum(0 < count.num_correct < count.num_scored for count in self._counts.values())
        return {"tasks": float(len(self._counts)), "sometimes_solved": float(num_mixed)}

    def _rows(self, data: SourceConfig, run_dir: Path) -> Iterator[Row]:
        by_row = {count.first_row: count for count in self._counts.values()}
        for source, _, texts in located_rows(data, is_wanted=by_row.__contains__):
            count = by_row[source.position]
            rate = count.num_correct / count.num_scored if count.num_scored else None
            row = with_benchmark(problem_row(texts[0]), count.benchmark)
            yield from with_kept_images([row | {"pass_rate": rate, "num_responses": count.num_scored}], run_dir)


def problem_row(text: ScoredText) -> Row:
    """The prompt of a response, with the columns that it had before a stage added its own."""
    assert not isinstance(text.prompt, str)
    columns = with_ignored_images(text) | cells_to_store(text)
    added = GENERATED if PROMPT_ROW in columns else ()
    for name in (*added, *(GRADED if {CORRECT, PROBLEM_NUMBER} <= columns.keys() else ())):
        columns.pop(name, None)
        if f"data_{name}" in columns:
            columns[name] = columns.pop(f"data_{name}")
    if columns.pop(IS_REPLY, None) is True:  # under its name, it would outrank the column with the answer
        columns["original_response"] = columns.pop(REFERENCE, None)
    columns.pop("prompt", None)  # the text beside prompt_messages
    is_text = isinstance(value := prompt_value(text.prompt), str)
    prompt = prompt_messages(text) if is_text and is_conversational(text) else value
    return {"prompt": with_ignored_media(prompt), **transcript_columns(text.prompt), **columns}
