"""A covering array: few combinations of choices that contain every pair of choices."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Mapping, Sequence
from itertools import combinations

Item = tuple[str, str]  # a factor and one of its choices
Pair = frozenset[Item]
Row = list[int]  # a combination, as the numbers of its items
NUM_CANDIDATES = 12  # per combination; more hardly shorten the array
NUM_ROUNDS = 4000  # of the local search; more hardly lower the cost
NUM_TRIES = 10  # random changes per round
PAIR_WEIGHT = 0.5  # of a missing pair at first, in combinations without a slow choice
WEIGHT_STEP = 0.05  # added whenever that pair is repaired, so that the search does not circle


def pairs_of(combination: Mapping[str, str]) -> set[Pair]:
    return {frozenset(pair) for pair in combinations(combination.items(), 2)}


def all_pairs(factors: Mapping[str, Sequence[str]]) -> list[Pair]:
    items = [(factor, choice) for factor, choices in factors.items() for choice in choices]
    return [frozenset((one, two)) for one, two in combinations(items, 2) if one[0] != two[0]]


def covering_array(
    factors: Mapping[str, Sequence[str]],
    is_possible: Callable[[Pair], bool],
    seed: int,
    slow: Mapping[Item, float] | None = None,
) -> list[dict[str, str]]:
    """Cover every possible pair at a low cost, with combinations that contain only possible pairs.

    Args:
        slow: How many times as long a combination takes with a choice as without it; 1 for those not listed.

    Raises:
        ValueError: A pair is said to be possible, but no combination can contain it.
    """
    draw = random.Random(seed)
    array = _greedy_array(factors, is_possible, draw)
    return _Search(array, is_possible, slow or {}).cheapest(draw)


def _greedy_array(
    factors: Mapping[str, Sequence[str]], is_possible: Callable[[Pair], bool], draw: random.Random
) -> list[dict[str, str]]:
    missing = dict.fromkeys(filter(is_possible, all_pairs(factors)))  # ordered, unlike a set of strings
    possible = set(missing)

    def complete(chosen: dict[str, str]) -> dict[str, str] | None:
        remaining = [factor for factor in factors if factor not in chosen]
        if not remaining:
            return {factor: chosen[factor] for factor in factors}
        factor = draw.choice(remaining)
        gains = {}
        for choice in draw.sample(factors[factor], len(factors[factor])):
            added = [frozenset(((factor, choice), item)) for item in chosen.items()]
            if possible.issuperset(added):
                gains[choice] = sum(pair in missing for pair in added)
        for choice in sorted(gains, key=gains.get, reverse=True):
            if found := complete(chosen | {factor: choice}):
                return found
        return None

    array = []
    while missing:
        candidates = []
        for pair in draw.choices(list(missing), k=NUM_CANDIDATES):
            candidate = complete(dict(sorted(pair)))
            if candidate is None:
                raise ValueError(f"no combination can contain {sorted(pair)}; declare the pair impossible")
            candidates.append(candidate)
        best = max(candidates, key=lambda candidate: len(pairs_of(candidate) & missing.keys()))
        for pair in pairs_of(best):
            missing.pop(pair, None)
        array.append(best)
    return array


class _Search:
    """Local search for a cheaper array: it changes one choice at a time, and may lose pairs until it repairs them."""

    def __init__(
        self, array: list[dict[str, str]], is_possible: Callable[[Pair], bool], slow: Mapping[Item, float]
    ) -> None:
        factors = list(array[0])
        self.items = sorted({item for combination in array for item in combination.items()})
        self.columns = [factors.index(factor) for factor, _ in self.items]
        self.slowness = [slow.get(item, 1.0) for item in self.items]
        self.excluded = [set() for _ in self.items]
        for (first, one), (second, two) in combinations(enumerate(self.items), 2):
            if one[0] != two[0] and not is_possible(frozenset((one, two))):
                self.excluded[first].add(second)
                self.excluded[second].add(first)
        self.counts = [[0] * len(self.items) for _ in self.items]
        self.weights = [[PAIR_WEIGHT] * len(self.items) for _ in self.items]
        self.missing: dict[tuple[int, int], None] = {}
        self.rows = [[self.items.index(item) for item in combination.items()] for combination in array]
        for row in self.rows:
            for one, two in combinations(row, 2):
                self._count(one, two, 1)

    def cheapest(self, draw: random.Random) -> list[dict[str, str]]:
        """The cheapest array that the search meets in which no pair is missing."""
        best = []
        lowest = math.inf
        for _ in range(NUM_ROUNDS):
            if self.missing:
                self._repair(*draw.choice(list(self.missing)), draw)
            else:
                self._drop_a_redundant_row()
                cost = sum(map(self._cost, self.rows))
                if cost < lowest:
                    lowest = cost
                    best = [dict(self.items[item] for item in row) for row in self.rows]
            for _ in range(NUM_TRIES):
                row = draw.choice(self.rows)
                item = draw.randrange(len(self.items))
                if item not in row and self.excluded[item].isdisjoint(row) and self._loss(row, item) <= 0:
                    self._put(row, item)
        return best

    def _drop_a_redundant_row(self) -> None:
        for row in self.rows:
            if all(self.counts[one][two] > 1 for one, two in combinations(row, 2)):
                self.rows.remove(row)
                for one, two in combinations(row, 2):
                    self._count(one, two, -1)
                return

    def _repair(self, one: int, two: int, draw: random.Random) -> None:
        """Complete a missing pair in the row where that loses least."""
        changes = [(row, two) for row in self.rows if one in row and self.excluded[two].isdisjoint(row)]
        changes += [(row, one) for row in self.rows if two in row and self.excluded[one].isdisjoint(row)]
        draw.shuffle(changes)
        if changes:
            self._put(*min(changes, key=lambda change: self._loss(*change)))
        self.weights[one][two] += WEIGHT_STEP
        self.weights[two][one] += WEIGHT_STEP

    def _cost(self, row: Row) -> float:
        return math.prod(self.slowness[item] for item in row)

    def _loss(self, row: Row, new: int) -> float:
        """The change in the cost, plus that in the weight of the missing pairs, if the row gets this item."""
        old = row[self.columns[new]]
        loss = self._cost(row) * (self.slowness[new] / self.slowness[old] - 1)
        for item in row:
            if item != old and self.counts[old][item] == 1:
                loss += self.weights[old][item]
            if item != old and self.counts[new][item] == 0:
                loss -= self.weights[new][item]
        return loss

    def _put(self, row: Row, new: int) -> None:
        old = row[self.columns[new]]
        for item in row:
            if item != old:
                self._count(old, item, -1)
                self._count(new, item, 1)
        row[self.columns[new]] = new

    def _count(self, one: int, two: int, change: int) -> None:
        self.counts[one][two] += change
        self.counts[two][one] += change
        pair = (min(one, two), max(one, two))
        if self.counts[one][two]:
            self.missing.pop(pair, None)
        else:
            self.missing[pair] = None
