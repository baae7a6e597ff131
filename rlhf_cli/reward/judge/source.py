"""Rewards from an LLM judge (RLAIF): a grade for each response, or its win rate within its group."""

from __future__ import annotations

import json
import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import cached_property
from itertools import combinations
from statistics import fmean

from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import RewardSourceConfig
from rlhf_cli.reward.columns import column_of, reference_columns, reference_text
from rlhf_cli.reward.judge import prompts
from rlhf_cli.reward.judge.client import VERDICTS, Judge, VerdictStore
from rlhf_cli.reward.judge.position import CONSISTENCY, BothOrders, warn_of_ties
from rlhf_cli.reward.judge.prompts import Question, Task
from rlhf_cli.reward.shaping import REFUSED
from rlhf_cli.reward.source import Progress, RunContext, ScoredText, Stats, group_indices

DEFAULT_RUBRIC_COLUMN = RewardSourceConfig().rubric_column


class JudgeSource:
    """Rewards from 0 to 1, NaN where the judge gave no verdict, and `REFUSED` where it refused the response."""

    def __init__(self, config: RewardSourceConfig, name: str, key: str, context: RunContext):
        self.config = config
        self.name = name
        self.context = context
        self.judge = Judge(config, key)
        self.stats = Stats()
        self._since_start = Stats()
        self.needs = [reference_columns(config.reference)] if config.use_reference else []
        if config.rubric_column != DEFAULT_RUBRIC_COLUMN:
            self.needs.append((config.rubric_column,))
        task = "grades each response" if config.mode == "score" else "ranks the responses to each prompt"
        self.description = f"{config.model} at {self.judge.description} {task}, {config.parallel} requests at a time"

    @cached_property
    def store(self) -> VerdictStore:
        return VerdictStore(None if self.context.run_dir is None else self.context.run_dir / VERDICTS)

    def score(self, texts: Sequence[ScoredText], progress: Progress, is_part: bool = False) -> list[float]:
        """Raises DataError for a row without a required reference; see `Judge.decide_all` for the rest."""
        graded, pairs = self._plan(texts)
        contested = [(a, b) for a, b in pairs if self._differ(texts[a], texts[b])]
        questions = [self.question(texts, index) for index in graded]
        for a, b in contested:
            questions += [self.question(texts, a, b), self.question(texts, b, a)]
        requests_done = 0
        reported = 0

        def report(count: int) -> None:
            nonlocal requests_done, reported
            requests_done += count
            texts_done = len(texts) * requests_done // len(questions) if questions else len(texts)
            progress(texts_done - reported)
            reported = texts_done

        decided = self.judge.decide_all(questions, self.store, self.stats, report, is_part)
        verdicts = [verdict.better for verdict in decided]
        results: defaultdict[int, list[float]] = defaultdict(list)
        for index, grade in zip(graded, verdicts, strict=False):
            if grade is not None:
                results[index].append(float(grade) / prompts.MAX_GRADE)
        preferences = verdicts[len(graded) :]
        both_orders = dict(zip(contested, zip(preferences[::2], preferences[1::2], strict=True), strict=True))
        for a, b in pairs:
            share = prompts.first_share(*both_orders[a, b]) if (a, b) in both_orders else 0.5
            if share is None:
                continue
            results[a].append(share)
            results[b].append(1 - share)
        for (a, _), orders in both_orders.items():
            for name, value in _both_orders(texts[a], *orders).observations():
                self.stats.observe(name, value)
                self._since_start.observe(name, value)
        if any(text.response_ids is not None for text in texts):  # for a file, `rlhf score` reports on all rows
            warn_of_ties(f"the judge {self.name!r}", *self._since_start.sums.get(CONSISTENCY, (0, 0)))
        asked = [(index, index) for index in graded] + [order for a, b in contested for order in ((a, b), (b, a))]
        for (a, b), verdict in zip(asked, decided, strict=True):
            if verdict.is_blocked:
                for loser in {"A": [b], "B": [a]}.get(str(verdict.better), [a, b]):
                    results[loser] = [REFUSED]
        return [fmean(results[index]) if results[index] else math.nan for index in range(len(texts))]

    def stored_comparisons(self, texts: Sequence[ScoredText]) -> Iterator[BothOrders]:
        """The stored verdicts on the pairs that `score` compares among these texts. Nothing is sent."""

        def stored(a: int, b: int) -> str | None:
            verdict = self.store.verdicts.get(self.judge.digest(self.question(texts, a, b)))
            return None if verdict is None else verdict.better

        _, pairs = self._plan(texts)
        for a, b in pairs:
            if self._differ(texts[a], texts[b]):
                yield _both_orders(texts[a], stored(a, b), stored(b, a))

    def _plan(self, texts: Sequence[ScoredText]) -> tuple[list[int], list[tuple[int, int]]]:
        """The texts to grade and the pairs to compare. A response without a rival is graded in either mode."""
        if self.config.mode == "score":
            return list(range(len(texts))), []
        groups = group_indices(texts, self.needs)
        pairs = [(group[a], group[b]) for group in groups for a, b in matches(len(group), self.config.opponents)]
        return [group[0] for group in groups if len(group) == 1], pairs

    def question(self, texts: Sequence[ScoredText], index: int, rival: int | None = None) -> Question:
        """The request to grade a text, or to compare it with a rival."""
        shown = [texts[index]] if rival is None else [texts[index], texts[rival]]
        images = prompts.distinct_images(*(text.images for text in shown))
        shown = [text.with_marks(prompts.image_marks(images)) for text in shown]
        task = self._task(shown[0], index)._replace(images=images if self.config.images == "read" else ())
        if rival is None:
            return prompts.grading_question(task, self._shown(shown[0]))
        return prompts.comparison_question(task, self._shown(shown[0]), self._shown(shown[1]), self.config.prompt)

    def _differ(self, a: ScoredText, b: ScoredText) -> bool:
        return self._shown(a) != self._shown(b) or a.images != b.images

    def _shown(self, text: ScoredText) -> str:
        return text.judged(bool(self.config.show_reasoning))

    def _task(self, text: ScoredText, index: int) -> Task:
        own = column_of(text, self.config.rubric_column)
        if own is None and self.config.rubric is None and self.config.rubric_column != DEFAULT_RUBRIC_COLUMN:
            raise DataError(
                f"reward source {self.name!r}: {text.source or 'a row'} has no column {self.config.rubric_column!r};"
                " add it, or set the source's `rubric` for such rows"
            )
        rubric = "\n".join(filter(None, [self.config.rubric, _criteria(own)])) or prompts.DEFAULT_RUBRIC
        reference = None
        if self.config.use_reference:
            reference = reference_text(text, index, self.config.reference, self.name)
        return Task(text.plain_prompt, rubric, reference, text.source or text.plain_prompt[:60])

    def requests_per_group(self, size: int) -> int:
        """The most requests that a group of this size needs."""
        return size if self.config.mode == "score" or size == 1 else 2 * len(matches(size, self.config.opponents))


def _both_orders(text: ScoredText, forward: str | None, swapped: str | None) -> BothOrders:
    return BothOrders((text.plain_prompt or text.source, text.images), forward, swapped)


def matches(size: int, opponents: int | None) -> list[tuple[int, int]]:
    """The pairs to compare in a group: all, or each response with its `opponents` nearest neighbors in a ring."""
    reach = size if opponents is None else opponents // 2
    return [(a, b) for a, b in combinations(range(size), 2) if min(b - a, size - (b - a)) <= reach]


def _criteria(rubric: object) -> str:
    """A row's rubric as text: a string, a list of criteria, or any other JSON value."""
    if isinstance(rubric, list):
        return "\n".join(f"- {_criteria(criterion)}" for criterion in rubric)
    if rubric is None or isinstance(rubric, str):
        return rubric or ""
    return json.dumps(rubric, ensure_ascii=False, default=str)
