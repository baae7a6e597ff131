"""Find the traits that two sets of responses have at different rates, at equal length. Shapes: N responses."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from rlhf_cli.reporting.analysis.phrases import END, MIN_TEXTS, START, PhraseIndex
from rlhf_cli.reporting.analysis.regression import Design, Effect, Regression, hinges, numbered, z_limit
from rlhf_cli.reporting.analysis.stored import StoredResponse
from rlhf_cli.reporting.analysis.traits import LENGTH, TRUNCATED, Trait, features

MAX_FEATURES = 6
MAX_PHRASES = 8
NUM_PROMISING = 200
NUM_KNOTS = 8
MIN_RATE_CHANGE = 0.03
MIN_MEAN_CHANGE = 0.05  # relative
SAME_CORRELATION = 0.7  # two traits that occur together this closely are one finding
# So are two phrases that share this fraction of the rarer one's responses, and also a unit or far more than by chance.
SAME_OVERLAP = 0.7
ABOVE_CHANCE = 0.4
MAX_PASSAGE_UNITS = 200


class _Candidate(NamedTuple):
    trait: Trait | int
    values: np.ndarray
    effect: Effect
    units: frozenset[int] = frozenset()


def find_changes(
    before: Sequence[StoredResponse], after: Sequence[StoredResponse], num_comparisons: int = 1
) -> list[tuple[Trait, Effect]]:
    """The changes of length, then of features, then of phrases, each by significance.

    Prompts count as independent, the responses to one prompt do not. If both sides have the same prompts, responses
    are compared prompt by prompt.

    Args:
        num_comparisons: How many such comparisons share the chance of a false finding.
    """
    if min(len(before), len(after)) < MIN_TEXTS:
        return []
    both = [*before, *after]
    prompts = numbered((response.prompt_row, response.prompt) for response in both)
    is_paired = set(prompts[: len(before)]) == set(prompts[len(before) :])
    order = np.argsort(prompts, kind="stable")
    responses = [both[i] for i in order]
    is_after = order >= len(before)
    prompts = prompts[order]
    design = Design([prompts if is_paired else np.zeros_like(prompts)], np.ones(len(both), np.bool_), prompts)
    plain = Regression(design, is_after)
    at_equal_length = Regression(design, is_after, map(design.center, hinges(LENGTH.values(responses), NUM_KNOTS)))
    index = PhraseIndex([response.text for response in responses])
    traits = [LENGTH, TRUNCATED, *features()]
    limit = z_limit((len(index) + len(traits)) * num_comparisons)

    def significant(trait: Trait | int, values: np.ndarray) -> list[_Candidate]:
        effect = (plain if trait in (LENGTH, TRUNCATED) else at_equal_length).test(design.center(values))
        change = values[is_after].mean() - values[~is_after].mean()
        is_mean = isinstance(trait, Trait) and trait.unit == "mean"
        least = MIN_MEAN_CHANGE * values.mean() if is_mean else MIN_RATE_CHANGE
        if not effect.is_significant(limit) or change * np.sign(effect.z) < least:
            return []
        units = frozenset(index.phrase(trait).units) - {START, END} if isinstance(trait, int) else frozenset()
        return [_Candidate(trait, values, effect, units)]

    of_features = [found for trait in traits for found in significant(trait, trait.values(responses))]
    numbers = at_equal_length.promising(index, design.variation(index), NUM_PROMISING)
    of_phrases = [found for number in numbers for found in significant(number, index.column(number))]
    sides = Design([is_after.astype(np.int64)], design.keep_mask)
    of_length = [candidate for candidate in of_features if candidate.trait is LENGTH]
    of_features = _distinct([c for c in of_features if c.trait is not LENGTH], index, sides, MAX_FEATURES)
    of_phrases = [c for c in of_phrases if not any(_are_same(c, other, sides) for other in of_features)]
    chosen = [*of_length, *of_features, *_distinct(of_phrases, index, sides, MAX_PHRASES)]
    return [(index.trait(c.trait) if isinstance(c.trait, int) else c.trait, c.effect) for c in chosen]


def _distinct(candidates: Sequence[_Candidate], index: PhraseIndex, sides: Design, count: int) -> list[_Candidate]:
    """The most significant candidates, without those that repeat an earlier one."""
    chosen: list[_Candidate] = []

    def is_new(candidate: _Candidate) -> bool:
        return not any(_are_same(candidate, other, sides) for other in chosen)

    for candidate in sorted(candidates, key=lambda candidate: -round(abs(candidate.effect.z), 6)):
        if len(chosen) < count and is_new(candidate) and is_new(whole := _with_passage(candidate, index)):
            chosen.append(whole)
    return chosen


def _with_passage(candidate: _Candidate, index: PhraseIndex) -> _Candidate:
    """Give a phrase the units of the passage around it. If all responses have that, nothing else links its parts."""
    if isinstance(candidate.trait, Trait):
        return candidate
    passage = index.extended(candidate.trait, MAX_PASSAGE_UNITS)
    return candidate._replace(units=frozenset(passage.units) - {START, END})


def _are_same(one: _Candidate, other: _Candidate, sides: Design) -> bool:
    if one.units and other.units and one.effect.z * other.effect.z > 0:
        rarer, commoner = sorted((one.values, other.values), key=np.sum)
        overlap = rarer @ commoner / rarer.sum()
        by_chance = commoner[sides.factors[0] == (one.effect.z > 0)].mean()
        if overlap >= SAME_OVERLAP and (one.units & other.units or overlap - by_chance >= ABOVE_CHANCE):
            return True
    # Within each side, since any two traits that have both spread correlate across the sides.
    a = sides.center(one.values)
    b = sides.center(other.values)
    return bool(abs(a @ b) > SAME_CORRELATION * np.linalg.norm(a) * np.linalg.norm(b))
