"""Accuracy, pass@k and the majority vote of each policy on each benchmark, for `rlhf evaluate` and `rlhf score`.

The table follows from the columns that `with_grade` adds to a file of responses.
"""

from __future__ import annotations

from array import array
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from statistics import fmean
from typing import Any, NamedTuple

import numpy as np

from rlhf_cli.common.stats.intervals import fraction_estimate
from rlhf_cli.data.parse.samples import CORRECT, PROBLEM_NUMBER
from rlhf_cli.data.rows import with_columns
from rlhf_cli.data.subsets import with_benchmark
from rlhf_cli.ops.ranking import pass_at_k
from rlhf_cli.reward.correct import Verdict
from rlhf_cli.reward.math.votes import Vote

ACCURACY_TABLE = "accuracy_table"  # its key in evaluation.json and summary.json
GRADE_COLUMNS = (CORRECT, PROBLEM_NUMBER, *Vote._fields)
MISSING = -1  # a verdict or an answer

Entry = dict[str, Any]


class Grade(NamedTuple):
    """What the table counts of a response. `vote` is None unless a math source has graded it."""

    policy: str | None
    benchmark: str
    problem_number: int
    correct: Verdict
    vote: Vote | None = None


def with_grade(row: Mapping[str, Any], grade: Grade) -> dict[str, Any]:
    """A row with the columns of its grade. Its own columns of these names get the prefix `data_`."""
    graded = with_benchmark(with_columns({}, row, GRADE_COLUMNS), grade.benchmark)
    graded |= {PROBLEM_NUMBER: grade.problem_number, CORRECT: grade.correct}
    return graded | grade.vote._asdict() if grade.vote else graded


class _Problem:
    """The responses of a policy to one problem."""

    __slots__ = ("groups", "has_votes", "verdicts")

    def __init__(self) -> None:
        self.verdicts = array("b")
        self.groups = array("i")
        self.has_votes = False

    def add(self, grade: Grade) -> None:
        group = grade.vote.answer_group if grade.vote else None
        self.verdicts.append(MISSING if grade.correct is None else grade.correct)
        self.groups.append(MISSING if group is None else group)
        self.has_votes |= grade.vote is not None

    @property
    def num_scored(self) -> int:
        return len(self.verdicts) - self.verdicts.count(MISSING)

    def pass_at(self, k: int) -> float | None:
        return pass_at_k(self.num_scored, self.verdicts.count(True), k) if self.num_scored >= k else None

    def majority(self, n: int) -> float | None:
        """The chance that the most frequent answer of the first n responses is correct, if ties are drawn by lot."""
        if not (self.has_votes and self.num_scored) or len(self.verdicts) < n:
            return None
        votes = [vote for vote in zip(self.groups[:n], self.verdicts[:n], strict=True) if MISSING not in vote]
        sizes = Counter(group for group, _ in votes)
        most = max(sizes.values(), default=0)
        return fmean(verdict for group, verdict in votes if sizes[group] == most) if votes else 0.0


class AccuracyTable:
    """Collects grades in any order, and keeps a few bytes of each."""

    def __init__(self, ks: Sequence[int]):
        self._ks = ks
        # By benchmark, policy and problem. The benchmark None has all problems.
        self._problems: defaultdict[tuple[str | None, str | None], defaultdict[int, _Problem]]
        self._problems = defaultdict(lambda: defaultdict(_Problem))

    def add(self, grade: Grade) -> None:
        for benchmark in (grade.benchmark, None):
            self._problems[benchmark, grade.policy][grade.problem_number].add(grade)

    def entries(self) -> list[Entry]:
        """An entry for each benchmark and policy. Several benchmarks are followed by their total, which is None."""
        names = list(dict.fromkeys(benchmark for benchmark, _ in self._problems if benchmark is not None))
        return [entry for name in [*names, *([None] if len(names) > 1 else [])] for entry in self._of(name)]

    def totals(self) -> list[Entry]:
        """An entry for each policy, over all benchmarks."""
        return self._of(None)

    def _of(self, benchmark: str | None) -> list[Entry]:
        return [
            {"policy": policy, "benchmark": name} | _measure(list(problems.values()), self._ks)
            for (name, policy), problems in self._problems.items()
            if name == benchmark
        ]


def _measure(problems: Sequence[_Problem], ks: Sequence[int]) -> Entry:
    """Every problem has the same weight. Without `ks`, pass@k is given for the usual number of samples."""
    counts = Counter(len(problem.verdicts) for problem in problems)
    num_samples = max(counts, key=lambda count: (counts[count], count))
    several = [num_samples] if num_samples > 1 else []
    values = {"accuracy": [problem.pass_at(1) for problem in problems]}
    values |= {f"pass@{k}": [problem.pass_at(k) for problem in problems] for k in sorted(ks) or several}
    values |= {f"maj@{n}": [problem.majority(n) for problem in problems] for n in several}
    return {
        "num_problems": len(problems),
        "samples_per_problem": num_samples,
        "num_unscored": sum(problem.verdicts.count(MISSING) for problem in problems),
        "metrics": {name: estimate for name, column in values.items() if (estimate := _estimate(column))},
    }


def _estimate(by_problem: Iterable[float | None]) -> dict[str, Any]:
    known = np.array([value for value in by_problem if value is not None])
    return fraction_estimate(known, np.arange(len(known)))._asdict() if len(known) else {}
