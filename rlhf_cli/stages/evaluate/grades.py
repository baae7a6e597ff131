"""The verifier's verdict on each response, and the accuracy table. Shapes: N prompts, K responses to each."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from rlhf_cli.common.stats.means import Mean
from rlhf_cli.data.subsets import prompt_benchmarks, with_benchmark
from rlhf_cli.options.schema import EvaluateConfig
from rlhf_cli.reward.correct import verdicts_of
from rlhf_cli.reward.math.votes import AnswerGroups
from rlhf_cli.reward.quality.accuracy_table import ACCURACY_TABLE, AccuracyTable, Grade, with_grade
from rlhf_cli.reward.rewards import nan_to_none
from rlhf_cli.reward.source import RewardSource
from rlhf_cli.stages.evaluate.candidate import Candidate

Row = dict[str, Any]


def grade_responses(
    config: EvaluateConfig, candidates: Sequence[Candidate], sources: Sequence[RewardSource]
) -> list[Grade]:
    """Grade the responses in the order of responses.jsonl; [] without a verifier."""
    scores = [candidate.scores for candidate in candidates if candidate.scores]
    verdicts = verdicts_of(config.reward.sources, scores, config.evaluate.threshold) if scores else None
    if verdicts is None:
        return []
    questions = candidates[0].questions
    benchmarks = prompt_benchmarks(questions.prompts, questions.info)
    answers = AnswerGroups(sources)
    grades = []
    for number in range(len(candidates[0].texts)):
        problem = number // config.evaluate.samples_per_prompt
        for candidate, own, correct in zip(candidates, scores, verdicts, strict=True):
            values = [nan_to_none(column[number]) for column in own.by_source.values()]
            vote = answers.vote((candidate.name, problem), candidate.texts[number], values)
            grades.append(Grade(candidate.name, benchmarks[problem], problem, correct[number], vote))
    return grades


def with_grades(rows: Iterable[Row], grades: Sequence[Grade], candidates: Sequence[Candidate]) -> Iterator[Row]:
    """Add the grades to the rows of responses.jsonl. Without any, add the benchmarks for a later `rlhf score`."""
    if grades:
        return map(with_grade, rows, grades, strict=True)
    first = candidates[0]
    benchmarks = prompt_benchmarks(first.questions.prompts, first.questions.info)
    per_prompt = len(candidates) * len(first.samples) // len(benchmarks)
    return (with_benchmark(row, benchmarks[index // per_prompt]) for index, row in enumerate(rows))


def add_accuracy(evaluation: dict[str, Any], grades: Iterable[Grade], ks: Sequence[int]) -> None:
    """Add the accuracy table to evaluation.json, and the requested pass@k to each policy's metrics."""
    table = AccuracyTable(ks)
    for grade in grades:
        table.add(grade)
    if entries := table.entries():
        evaluation[ACCURACY_TABLE] = entries
    for entry in table.totals():
        for name in (f"pass@{k}" for k in ks):
            if found := entry["metrics"].get(name):
                mean = Mean(found["mean"], found["stderr"], found["num_prompts"])
                evaluation["policies"][entry["policy"]] |= mean.metrics(name)
