"""Rewards for the correct final answer to a math problem."""

from __future__ import annotations

import json
import math
import os
import re
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache, cached_property, lru_cache
from pathlib import Path

from rlhf_cli.common.children import signals_blocked
from rlhf_cli.common.notices import notify
from rlhf_cli.data.reasoning import split_reasoning
from rlhf_cli.errors import DataError, RunFailed
from rlhf_cli.options.schema import RewardSourceConfig
from rlhf_cli.reward.columns import reference_columns, reference_text
from rlhf_cli.reward.math.answers import find_answer, has_mark, read_reference, without_echo
from rlhf_cli.reward.math.compare import compare_directly, in_asked_scale
from rlhf_cli.reward.math.values import Answer, Value
from rlhf_cli.reward.source import Progress, RunContext, ScoredText, Stats, describe_text

PROCESS = Path(__file__).with_name("process.py")
TOLERANCE = Path(__file__).with_name("tolerance.py")
SEVERAL_VALUES = re.compile(r",(?!\d{3}\b)|[(\[{][^()\[\]{}]*,|\\(?:pm|cup|[lg]eq?|neq?)|[<>≤≥]")  # in one expression

Compare = Callable[[Value, Value], tuple[str, str]]


class MathSource:
    """1 if the final answer equals the reference, else 0. There is no score if the grader fails on the reference."""

    def __init__(self, config: RewardSourceConfig, name: str, key: str, context: RunContext):
        self.name = name
        self.column = config.reference
        self.time_limit = config.time_limit
        self.needs = [reference_columns(config.reference)]
        self.description = f"final answer against the column {' or '.join(self.needs[0])}"
        self.stats = Stats()

    def score(self, texts: Sequence[ScoredText], progress: Progress) -> list[float]:
        """Raises DataError for a row without a reference answer."""
        self.stats.count(timeouts=0, errors=0, no_answer=0)
        compare = cache(self._compare)  # responses often give the same answer
        rewards = []
        for index, text in enumerate(texts):
            reference = self._reference(text, index)
            answer = _answer_of(text, reference)
            verdict, detail = _grade(reference, answer, text.plain_prompt, compare)
            if verdict != "equal" and (not answer.text or len(answer.values) != len(reference.values)):
                self.stats.counts["no_answer"] += 1
            if verdict == "error" and any(self._ask(each.text, each.text)[0] == "error" for each in reference.values):
                verdict = "ungradable"  # whatever the response is; one that breaks the grader itself stays wrong
            self._report(verdict, detail, text, index)
            rewards.append(math.nan if verdict == "ungradable" else float(verdict == "equal"))
            progress(1)
        return rewards

    def stated_answer(self, text: ScoredText, is_right: bool) -> Answer | None:
        """The answer that `score` has graded. Words without a value or a mark are no answer, unless they are right."""
        answer = _answer_of(text, self._reference(text, 0))
        return answer if is_right or answer.values or (answer.text and has_mark(text.final_answer)) else None

    def are_equal(self, first: Answer, second: Answer) -> bool:
        """Whether the second answer would be right if the first were the reference."""
        return _grade(first, second, "", self._recent_comparisons)[0] == "equal"

    @cached_property
    def _recent_comparisons(self) -> Compare:
        return lru_cache(maxsize=4096)(self._compare)

    def _reference(self, text: ScoredText, index: int) -> Answer:
        given = reference_text(text, index, self.column, self.name)
        reference = read_reference(split_reasoning(given).final_answer or given)
        if not reference.text:
            raise DataError(
                f"reward source {self.name!r}: the reference {given[-60:]!r} of {describe_text(text, index)} has no"
                " answer; correct the row or remove it"
            )
        return reference

    def _report(self, verdict: str, detail: str, text: ScoredText, index: int) -> None:
        who = f"reward source {self.name!r}"
        row = describe_text(text, index)
        if verdict == "timeout":
            self.stats.counts["timeouts"] += 1
            problem = f"grading {row} exceeded its time_limit of {self.time_limit} CPU seconds or its memory"
            notify("unscored", f"{who}: {problem}, so it scores 0", subject=f"{who} timeout")
        elif verdict in ("error", "ungradable"):
            self.stats.counts["errors"] += 1
            cause = "response, so it scores 0" if verdict == "error" else "reference, so it has no score"
            notify("unscored", f"{who}: grading {row} failed on the {cause}:\n{detail}", subject=f"{who} {verdict}")
        elif verdict == "unparsed":
            self.stats.counts["unparsed_references"] += 1
            given = reference_text(text, index, self.column, self.name)
            problem = f"the reference {given[-60:]!r} of {row} is not a math expression"
            notify("reward_input", f"{who}: {problem}, so only the same text matches it", subject=who)

    def _compare(self, reference: Value, answer: Value) -> tuple[str, str]:
        """The verdict, and the traceback if it is "error".

        The others are "equal", "different", "timeout", and "unparsed" if the reference is not an expression.
        """
        is_equal = compare_directly(reference, answer)
        if is_equal is not None:
            return ("equal" if is_equal else "different"), ""
        return self._ask(reference.text, answer.text)

    def _ask(self, reference: str, answer: str) -> tuple[str, str]:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        with suppress(BrokenPipeError):
            self._process.stdin.write(json.dumps([reference, answer]) + "\n")
            self._process.stdin.flush()
        line = self._process.stdout.readline()
        if not line:
            raise RunFailed(
                f"reward source {self.name!r}: the math-verify process exited; see the rank's log for its error"
            )
        verdict, detail = json.loads(line)
        return verdict, detail

    @cached_property
    def _process(self) -> subprocess.Popen[str]:
        # Without the working directory on its path, where a file of the user's could hide a module.
        program = "import sys; sys.path = [entry for entry in sys.path if entry]\n" + PROCESS.read_text("utf-8")
        env = os.environ | {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}  # threads count against its memory
        with signals_blocked():
            return subprocess.Popen(
                [sys.executable, "-c", program, str(self.time_limit), str(TOLERANCE)],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
                env=env,
            )


def _answer_of(text: ScoredText, reference: Answer) -> Answer:
    return without_echo(find_answer(text.final_answer, reference, text.is_truncated), text.plain_prompt, reference)


def _grade(reference: Answer, answer: Answer, prompt: str, compare: Compare) -> tuple[str, str]:
    """The result of `MathSource._compare` for whole answers."""
    if answer.text == reference.text:
        return "equal", ""
    verdict, detail = ("different" if reference.values else "unparsed"), ""
    for expected, given in _pairs(reference, answer):
        verdict, detail = compare(in_asked_scale(expected, given, prompt), given)
        if verdict != "equal":
            break
    return verdict, detail


def _pairs(reference: Answer, answer: Answer) -> list[tuple[Value, Value]]:
    """What has to be equal: two lists as wholes, or else a single value and each value of the answer."""
    has_several = any(SEVERAL_VALUES.search(each.text) for each in reference.values + answer.values)
    is_miscounted = len(reference.values) not in (1, len(answer.values)) and not has_several
    if not reference.values or not answer.values or is_miscounted:
        return []
    expected, given = (
        Value(", ".join(each.text for each in side.values), side.values[-1].unit) for side in (reference, answer)
    )
    is_list = len(reference.values) > 1 or SEVERAL_VALUES.search(expected.text)
    return [(expected, given)] if is_list else [(expected, each) for each in answer.values]
