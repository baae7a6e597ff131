"""Decide whether a response is correct. pass@k, RAFT and the column `correct` all ask here; a sum never decides."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from rlhf_cli.options.schema.reward import PASSES_ABOVE, RewardSourceConfig
from rlhf_cli.options.schema.verifiers import deciding_sources, possible_stand_ins
from rlhf_cli.reward.shaping import Scores, Tier

Verdict = bool | None  # None: the row has no verifier, or that gave no result


class Verifiers(NamedTuple):
    """The sources that decide whether a response is correct.

    Attributes:
        stand_ins: For each source, whether it decides a row that has no verifier and no other weighted source.
    """

    sources: Sequence[RewardSourceConfig]
    stand_ins: Sequence[bool]
    passes_above: float

    def verdict(self, values: Sequence[float | None], applies: Sequence[bool], has_crashed: bool = False) -> Verdict:
        """Whether a response passes every verifier of its row.

        Args:
            values: Each source's unweighted value; None or NaN if it has none.
            applies: For each source, whether the row matches its `where`.
        """
        deciding = self._deciding(applies)
        if deciding and has_crashed:
            return False
        results: list[bool | None] = []
        for index in deciding:
            source = self.sources[index]
            value = values[index]
            if value is not None and not math.isnan(value):
                results.append(value >= 1 if source.kind.has_full_marks else value > self.passes_above)
            elif source.kind.is_learned:  # its result is unknown, whereas other sources decline a row in this way
                results.append(None)
        if False in results:
            return False
        return True if results and None not in results else None

    def _deciding(self, applies: Sequence[bool]) -> list[int]:
        if declared := [i for i, source in enumerate(self.sources) if applies[i] and source.is_verifier]:
            return declared
        weighted = [i for i, is_weighted in enumerate(deciding_sources(self.sources)) if applies[i] and is_weighted]
        return weighted if len(weighted) == 1 and self.stand_ins[weighted[0]] else []


def find_verifiers(
    sources: Sequence[RewardSourceConfig], values: Iterable[Iterable[float | None]], passes_above: float | None = None
) -> Verifiers | None:
    """Return the verifiers, or None if no source can tell whether a response is correct.

    Args:
        values: For each source, its values of all responses. They show whether it is a pass/fail source.
        passes_above: The user's threshold. Without a declared verifier, it makes any source a pass/fail source.
    """
    has_declared = any(source.is_verifier for source in sources)
    has_threshold = passes_above is not None and not has_declared
    stand_ins = [
        is_possible and (has_threshold or _is_pass_fail(own))
        for is_possible, own in zip(possible_stand_ins(sources), values, strict=True)
    ]
    if not (has_declared or any(stand_ins)):
        return None
    return Verifiers(sources, stand_ins, PASSES_ABOVE if passes_above is None else passes_above)


def _is_pass_fail(values: Iterable[float | None]) -> bool:
    seen = set()
    for value in values:
        if value is not None and not math.isnan(value):
            seen.add(value)
        if not (seen <= {0, 1} or seen <= {-1, 1}):
            return False
    return bool(seen)


def verdicts_of(
    sources: Sequence[RewardSourceConfig], batches: Sequence[Scores], passes_above: float | None = None
) -> list[list[Verdict]] | None:
    """The verdict on each response of each batch, or None without a verifier. All batches get the same verifiers."""
    columns = zip(*(scores.by_source.values() for scores in batches), strict=True)
    values = ([value for part in parts for value in part.tolist()] for parts in columns)
    verifiers = find_verifiers(sources, values, passes_above)
    return None if verifiers is None else [_verdicts(verifiers, scores) for scores in batches]


def _verdicts(verifiers: Verifiers, scores: Scores) -> list[Verdict]:
    crashes = (scores.tiers == Tier.CRASHED).tolist()
    values = zip(*(column.tolist() for column in scores.by_source.values()), strict=True)
    everywhere = [True] * len(crashes)
    masks = ((~scores.excluded[name]).tolist() if name in scores.excluded else everywhere for name in scores.by_source)
    return list(map(verifiers.verdict, values, zip(*masks, strict=True), crashes, strict=True))
