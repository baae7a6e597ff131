"""Position bias: how much a judge's verdicts depend on the order in which it sees two responses."""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from typing import Any, NamedTuple

import numpy as np

from rlhf_cli.common.notices import notify
from rlhf_cli.common.stats.intervals import fraction_estimate
from rlhf_cli.reward.judge.prompts import CONSISTENT

FIRST_POSITION = "first_position_rate"
CONSISTENCY = "order_consistency"
MIN_PAIRS_TO_WARN = 64  # with fewer, a usable judge may be inconsistent on half of them by chance
MOSTLY_TIES = (
    "Most verdicts change with the order, and those pairs count as ties, so this judge tells few responses apart."
    " Try another prompt or a stronger judge."
)


class BothOrders(NamedTuple):
    """The verdicts on a pair as it stands and swapped; None for a missing one. `prompt` identifies its prompt."""

    prompt: Hashable
    forward: str | None
    swapped: str | None

    def observations(self) -> list[tuple[str, bool]]:
        """What the pair adds to each metric. A single order adds nothing, since its first response may be better."""
        verdicts = (self.forward, self.swapped)
        if None in verdicts:
            return []
        decided = [(FIRST_POSITION, verdict == "A") for verdict in verdicts if verdict != "C"]
        return [*decided, (CONSISTENCY, verdicts in CONSISTENT)]


def warn_of_ties(who: str, consistent: float, total: int, defer: bool = False) -> None:
    """Warn if a judge gave the same verdict in both orders on fewer than half of the pairs."""
    if total >= MIN_PAIRS_TO_WARN and consistent < total / 2:
        text = f"{who} gave the same verdict in both orders on {consistent:.0f} of {total} pairs"
        notify("judge_ties", f"{text}. {MOSTLY_TIES}", subject=who, defer=defer)


def position_bias(pairs: Iterable[BothOrders], who: str = "the judge") -> dict[str, Any]:
    """Both metrics with 95% intervals over prompts, and a sentence, as JSON values. {} if no pair has both verdicts.

    `first_position_rate` is absent if the judge called every pair a tie. See also `warn_of_ties`.
    """
    numbers: dict[Hashable, int] = {}
    observed: dict[str, list[tuple[bool, int]]] = {}
    for pair in pairs:
        for name, value in pair.observations():
            observed.setdefault(name, []).append((value, numbers.setdefault(pair.prompt, len(numbers))))
    if not observed:
        return {}
    result: dict[str, Any] = {"num_prompts": len(numbers)}
    for name, rows in observed.items():
        values, prompts = np.array(rows).T
        estimate = fraction_estimate(values, prompts)
        result[name] = {"mean": estimate.mean, "low": estimate.low, "high": estimate.high, "count": len(rows)}
    warn_of_ties(who, sum(value for value, _ in observed[CONSISTENCY]), len(observed[CONSISTENCY]), defer=True)
    return result | {"sentence": _describe(result)}


def _describe(result: dict[str, Any]) -> str:
    first = "every verdict is a tie"
    if FIRST_POSITION in result:
        first = (
            "{mean:.1%} of {count:,} decided verdicts prefer the first position"
            " (95% interval {low:.0%}–{high:.0%}; unbiased is 50%)"
        ).format_map(result[FIRST_POSITION])
    same = "{mean:.1%} of {count:,} pairs get the same verdict in both orders ({low:.0%}–{high:.0%})"
    sentence = f"{first}; {same.format_map(result[CONSISTENCY])}."
    return f"{sentence} {MOSTLY_TIES}" if result[CONSISTENCY]["mean"] < 0.5 else sentence
