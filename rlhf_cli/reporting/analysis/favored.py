"""Find the traits that a reward source scores higher or lower, among comparable responses of equal length.

A source's score is fitted by forward selection, in which phrases and features compete with bends and steps of length.
Each chosen trait is then tested again, given all other columns. So of overlapping phrases, and of those that merely
accompany a rewarded one, only the best explanation remains. Shapes: N responses.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from functools import cache
from typing import Literal, NamedTuple

import numpy as np

from rlhf_cli.reporting.analysis.phrases import PhraseIndex
from rlhf_cli.reporting.analysis.regression import MIN_EXPLAINED, Design, Effect, Regression, hinges, numbered, z_limit
from rlhf_cli.reporting.analysis.stored import StoredResponse
from rlhf_cli.reporting.analysis.traits import LENGTH, TRUNCATED, Trait, features, length_measures

Comparison = Literal["groups", "prompts", "iterations"]
MIN_FREEDOM = 20
MAX_TRAITS = 8  # of a source
MAX_STEPS = 60
NUM_PROMISING = 24  # phrases that are fitted exactly in a step
NUM_KNOTS = 24
NUM_PROMPT_WORDS = 12  # that may explain why a trait occurs
CONTROL_Z = 3.0  # a needless control costs little, and a missing one causes false findings
CONTROL_PREFERENCE = 1.1
# A weaker finding may only correct the linear fit of the strongest trait, whose effect need not be linear. Length does
# not count as that trait, since it is fitted piecewise.
MIN_OF_STRONGEST = 0.03


class Favored(NamedTuple):
    """For length, `effect.slope` is the difference between the best and the worst fifth, and negative if shorter wins.

    Attributes:
        best_length: In characters, if both shorter and longer responses score lower.
    """

    source: str
    trait: Trait
    effect: Effect
    best_length: int | None = None


class Term(NamedTuple):
    """A centered column of the model. A trait's has its feature or the number of its phrase."""

    role: Literal["trait", "length", "prompt"]
    column: np.ndarray
    trait: Trait | int | None = None


class Corpus:
    """The responses of several iterations, with everything that is measured once for all sources.

    Attributes:
        responses: Without those that repeat an earlier response to the same prompt. A source scores a copy as it scored
            the original, with the same error, so a copy is no further evidence.
        comparison: Responses are compared within groups if there are some. Otherwise the mean of each iteration is
            removed, and that of each prompt if prompts recur. If they do not, the words of the prompts are controls.
    """

    def __init__(self, iterations: Sequence[Sequence[StoredResponse]]):
        responses = [response for iteration in iterations for response in iteration]
        groups = numbered((i, response.group) for i, iteration in enumerate(iterations) for response in iteration)
        steps = numbered(i for i, iteration in enumerate(iterations) for _ in iteration)
        prompts = numbered((response.prompt_row, response.prompt) for response in responses)
        self.comparison: Comparison = "iterations"
        self.factors = [steps]
        if groups.max() < 0.75 * len(responses):
            self.comparison = "groups"
            self.factors = [groups]
        elif prompts.max() + steps.max() < 0.75 * len(responses):
            self.comparison = "prompts"
            self.factors = [steps, prompts]
        texts = numbered((each.prompt, each.images, repr(each.reference), each.text) for each in responses)
        _, originals = np.unique(texts, return_index=True)
        self.responses = responses = [responses[i] for i in originals]
        self.factors = [factor[originals] for factor in self.factors]
        self.prompt_words = None
        if self.comparison == "iterations":
            self.prompt_words = PhraseIndex([response.prompt for response in responses], max_units=1)
        self.phrases = PhraseIndex([response.text for response in responses])
        self.features = [(trait, trait.values(responses)) for trait in (TRUNCATED, *features())]
        self.lengths = length_measures(responses)

    def favored(self, weights: Mapping[str, float] = {}) -> list[Favored]:
        """The findings of all sources, each source's by the variance that they explain.

        Args:
            weights: By source. The scores of one with a negative weight are negated.
        """
        sources = dict.fromkeys(name for response in self.responses for name in response.by_source)
        found = []
        for source in sources:
            scores = np.array([response.by_source.get(source, math.nan) for response in self.responses])
            scores *= -1 if weights.get(source, 1) < 0 else 1
            design = Design(self.factors, ~np.isnan(scores))
            scale = float(np.nanmax(np.abs(scores)))
            if design.freedom >= MIN_FREEDOM and scale and np.abs(design.center(scores / scale)).max() > 1e-9:
                num_tests = len(self.phrases) + len(self.features) + NUM_KNOTS * len(self.lengths)
                search = _Search(self, design, scores / scale, z_limit(num_tests * len(sources)))
                for trait, effect, best_length in search.run():
                    found.append(Favored(source, trait, effect._replace(slope=effect.slope * scale), best_length))
        return found


class _Search:
    """The model of one source's scores."""

    def __init__(self, corpus: Corpus, design: Design, scores: np.ndarray, limit: float):
        self.corpus = corpus
        self.design = design
        self.scores = scores
        self.limit = limit
        self.variation = design.variation(corpus.phrases)
        self.prompt_variation = design.variation(corpus.prompt_words) if corpus.prompt_words else np.zeros(0)
        self.phrase_column = cache(lambda number: design.center(corpus.phrases.column(number)))
        self.features = [Term("trait", design.center(values), trait) for trait, values in corpus.features]
        characters, _, words, tokens = corpus.lengths
        bent = (characters, words, tokens)
        self.bends = np.array([design.center(column) for length in bent for column in hinges(length, NUM_KNOTS)])
        self.terms = [Term("length", design.center(length)) for length in (*bent, np.log1p(characters))]

    def run(self) -> list[tuple[Trait, Effect, int | None]]:
        self._select()
        tested = self._prune()
        found: list[tuple[Trait, Effect, int | None]] = []
        seen = set()
        for term, effect in sorted(tested, key=lambda pair: -pair[1].explained):
            assert term.trait is not None
            if isinstance(term.trait, Trait):
                found.append((term.trait, effect, None))
            elif (units := self.corpus.phrases.phrase(term.trait).units) not in seen:  # else with another count
                seen.add(units)
                found.append((self.corpus.phrases.trait(term.trait), effect, None))
        least = MIN_OF_STRONGEST * max((effect.explained for _, effect in tested), default=0.0)
        found += self._length()
        found.sort(key=lambda finding: -finding[1].explained)
        return [finding for finding in found if finding[1].explained >= least]

    def _fit(self, terms: Sequence[Term]) -> Regression:
        return Regression(self.design, self.scores, (term.column for term in terms))

    def _select(self) -> None:
        model = self._fit(self.terms)
        for _ in range(MAX_STEPS):
            if model.unexplained < MIN_EXPLAINED / 4 or model.freedom < MIN_FREEDOM / 2:
                return
            control, control_gain = self._best_control(model)
            trait, trait_gain = self._best_trait(model)
            # Truncation is nearly a step of length, and the more useful name for it.
            preference = 1 / CONTROL_PREFERENCE if trait and trait.trait is TRUNCATED else CONTROL_PREFERENCE
            term = trait if trait_gain > control_gain * preference else control
            if term is None:
                return
            self.terms.append(term)
            model.add(term.column)

    def _best_control(self, model: Regression) -> tuple[Term | None, float]:
        steps = np.array([self.design.center(_best_step(length, model.residual)) for length in self.corpus.lengths])
        options = [_best(model, "length", steps), _best(model, "length", self.bends), self._best_prompt_word(model)]
        term, gain = max(options, key=lambda option: option[1])
        return (term, gain) if _is_useful(model, gain) else (None, 0.0)

    def _best_prompt_word(self, model: Regression) -> tuple[Term | None, float]:
        words = self.corpus.prompt_words
        if not words:
            return None, 0.0
        numbers = model.promising(words, self.prompt_variation, 4)
        return _best(model, "prompt", np.array([self.design.center(words.column(number)) for number in numbers]))

    def _best_trait(self, model: Regression) -> tuple[Term | None, float]:
        if sum(term.role == "trait" for term in self.terms) >= MAX_TRAITS:
            return None, 0.0
        numbers = model.promising(self.corpus.phrases, self.variation, NUM_PROMISING)
        terms = [*(Term("trait", self.phrase_column(number), number) for number in numbers), *self.features]
        gains = model.gains(np.array([term.column for term in terms]))
        for i in np.argsort(-gains.astype(np.float32), kind="stable"):
            if model.test(terms[i].column).is_significant(self.limit):
                return terms[i], float(gains[i])
        return None, 0.0

    def _prune(self) -> list[tuple[Term, Effect]]:
        """Remove the weakest trait until each is significant given the other terms. Returns those that remain."""
        reasons = {id(term): self._prompt_reasons(term) for term in self.terms if term.role == "trait"}
        while True:
            tested = []
            for term in self.terms:
                if term.role == "trait":
                    others = [other for other in self.terms if other is not term]
                    tested.append((term, self._fit([*others, *reasons[id(term)]]).test(term.column)))
            failed = [pair for pair in tested if not pair[1].is_significant(self.limit)]
            if not failed:
                return tested
            weakest, _ = min(failed, key=lambda pair: pair[1].explained)
            self.terms = [term for term in self.terms if term is not weakest]

    def _prompt_reasons(self, trait: Term) -> list[Term]:
        """The words of prompts that predict a column (double selection: Belloni et al., arXiv 1201.0224)."""
        model = Regression(self.design, trait.column)
        reasons: list[Term] = []
        while model.total and len(reasons) < NUM_PROMPT_WORDS:
            term, gain = self._best_prompt_word(model)
            if term is None or not _is_useful(model, gain):
                break
            reasons.append(term)
            model.add(term.column)
        return reasons

    def _length(self) -> list[tuple[Trait, Effect, int | None]]:
        """The finding about length, if it explains what the traits do not."""
        lengths = [term for term in self.terms if term.role == "length"]
        others = [term for term in self.terms if term.role != "length"] + self._prompt_reasons(lengths[0])
        without = self._fit(others)
        full = self._fit([*others, *lengths])
        z = max(abs(without.test(term.column).z) for term in lengths)
        explained = without.unexplained - full.unexplained
        if z <= self.limit or explained < MIN_EXPLAINED:
            return []
        columns = np.array([term.column for term in (*lengths, *others)])
        slopes = np.linalg.lstsq(columns.T, self.design.center(self.scores), rcond=1e-9)[0]
        fitted = slopes[: len(lengths)] @ columns[: len(lengths)]

        kept = np.flatnonzero(self.design.keep_mask)
        characters = self.corpus.lengths[0]
        fifths = np.array_split(kept[np.argsort(characters[kept], kind="stable")], 5)
        members = np.array([self.design.center(np.isin(np.arange(len(fitted)), fifth)) for fifth in fifths[1:]])
        means = np.concatenate([[0], np.linalg.lstsq(members.T, fitted, rcond=1e-9)[0]])
        spread = float(np.ptp(means))
        if means.max() - max(means[0], means[-1]) > spread / 4:
            return [(LENGTH, Effect(spread, z, explained), int(np.median(characters[fifths[means.argmax()]])))]
        sign = 1 if means[-1] >= means[0] else -1
        return [(LENGTH, Effect(sign * spread, sign * z, explained), None)]


def _best(model: Regression, role: Literal["length", "prompt"], columns: np.ndarray) -> tuple[Term, float]:
    gains = model.gains(columns)
    return Term(role, columns[gains.argmax()]), float(gains.max())


def _is_useful(model: Regression, gain: float) -> bool:
    return gain * model.freedom > CONTROL_Z**2 * model.unexplained and gain > MIN_EXPLAINED / 20


def _best_step(length: np.ndarray, residual: np.ndarray) -> np.ndarray:
    """(N,) whether the length exceeds the threshold at which the residual jumps most."""
    values, levels, counts = np.unique(length, return_inverse=True, return_counts=True)
    below = np.cumsum(counts)
    jumps = np.square(np.cumsum(np.bincount(levels, residual))) / np.maximum(below * (len(length) - below), 1)
    return length > values[jumps.argmax()]
