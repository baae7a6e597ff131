"""Group the final answers to a problem by the math verifier's equivalence, for a majority vote."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Sequence
from typing import NamedTuple

from rlhf_cli.reward.math.source import MathSource
from rlhf_cli.reward.math.values import Answer
from rlhf_cli.reward.source import RewardSource, ScoredText


class Vote(NamedTuple):
    """A response's final answer, and the number that equal answers to its problem share. Both are None without one."""

    extracted_answer: str | None
    answer_group: int | None


class AnswerGroups:
    """Numbers the different answers to each problem as they occur. It keeps the first answer of each group."""

    def __init__(self, sources: Sequence[RewardSource]):
        self._sources = sources
        self._groups: defaultdict[Hashable, list[Answer | None]] = defaultdict(list)  # None is the reference

    def vote(self, problem: Hashable, text: ScoredText, values: Sequence[float | None]) -> Vote | None:
        """The vote by the first math source that has a value for this response; None if there is no such source."""
        for source, value in zip(self._sources, values, strict=True):
            if isinstance(source, MathSource) and value is not None:
                return self._vote(source, self._groups[problem], text, is_right=value == 1)
        return None

    @staticmethod
    def _vote(source: MathSource, groups: list[Answer | None], text: ScoredText, is_right: bool) -> Vote:
        answer = None if text.has_crashed else source.stated_answer(text, is_right)
        if answer is None:
            return Vote(None, None)
        written = ", ".join(value.text for value in answer.values) or answer.text
        for number, first in enumerate(groups):
            # Equality with the reference is known, and keeps a tolerance from joining right and wrong answers.
            if is_right if first is None else not is_right and source.are_equal(first, answer):
                return Vote(written, number)
        groups.append(None if is_right else answer)
        return Vote(written, len(groups) - 1)
