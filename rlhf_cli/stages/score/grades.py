"""Join the parts into scores.jsonl, with the verifier's verdict on each single response."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from rlhf_cli.common.files import check_space, write_rows
from rlhf_cli.common.presence import entries
from rlhf_cli.data.parse.samples import CORRECT
from rlhf_cli.data.rows import with_columns
from rlhf_cli.data.subsets import Benchmarks, label_in
from rlhf_cli.options.schema import ScoreConfig
from rlhf_cli.reward.correct import Verifiers, find_verifiers
from rlhf_cli.reward.math.votes import AnswerGroups
from rlhf_cli.reward.problems import ProblemKeys
from rlhf_cli.reward.quality.accuracy_table import AccuracyTable, Grade, with_grade
from rlhf_cli.reward.rewards import Rewards
from rlhf_cli.reward.where import matches
from rlhf_cli.stages.score.pass_rates import PassRates
from rlhf_cli.stages.score.rows import OUTPUT, located_rows

Line = dict[str, Any]


def join_parts(
    config: ScoreConfig, rewards: Rewards, run_dir: Path, parts: Path, benchmarks: Benchmarks
) -> tuple[AccuracyTable, PassRates]:
    """Write all parts in order as one file, which appears when it is complete. Returns the counts of its verdicts."""
    files = entries(parts, "part_*.jsonl")
    check_space(run_dir, sum(file.stat().st_size for file in files), OUTPUT)
    values = (_values(files, name) for name in rewards.names)
    verifiers = find_verifiers(config.reward.sources, values, config.score.threshold)
    table = AccuracyTable(config.score.pass_at_k)
    rates = PassRates()
    lines = _read(files)
    if verifiers is not None:
        lines = _graded(config, rewards, verifiers, benchmarks, lines, table, rates)
    write_rows(run_dir / OUTPUT, lines if len(rewards.names) > 1 else map(_without_parts, lines))
    return table, rates


def _read(files: list[Path]) -> Iterator[Line]:
    for file in files:
        yield from map(json.loads, file.read_bytes().splitlines())


def _values(files: list[Path], source: str) -> Iterator[float | None]:
    return (line["by_source"][source] for line in _read(files) if "score" in line)


def _without_parts(line: Line) -> Line:
    return {name: value for name, value in line.items() if name != "by_source"}


def _graded(
    config: ScoreConfig,
    rewards: Rewards,
    verifiers: Verifiers,
    benchmarks: Benchmarks,
    lines: Iterator[Line],
    table: AccuracyTable,
    rates: PassRates,
) -> Iterator[Line]:
    """Add the columns of each line's grade, and count it.

    The columns come from the data again, since a line has renamed some: its `data_source` may be the row's `source`.
    """
    problem_of = ProblemKeys(rewards.needs)
    numbers: dict[bytes, int] = {}
    answers = AnswerGroups(rewards.sources)
    for line, (source, _, (text, *_)) in zip(lines, located_rows(config.data), strict=True):
        if "score" not in line:  # a pair or a ranking
            yield line
            continue
        values = [line["by_source"][name] for name in rewards.names]
        applies = [matches(each.where, text.columns) for each in config.reward.sources]
        correct = verifiers.verdict(values, applies, text.has_crashed)
        if isinstance(text.prompt, str):  # a plain text has no problem
            yield with_columns({}, line, (CORRECT,)) | {CORRECT: correct}
            continue
        number = numbers.setdefault(problem_of({**text.columns, "prompt": line["prompt"]}), len(numbers))
        policy = label_in(text.columns, "policy") or None
        vote = answers.vote((policy, number), text, values)
        grade = Grade(policy, benchmarks.name(source.path, text.columns), number, correct, vote)
        table.add(grade)
        rates.add(source.position, grade)
        yield with_grade(line, grade)
