"""Signs of collapse. Each is counted by itself, as a fraction of the responses, and compared with the start."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import chain
from statistics import fmean
from typing import NamedTuple, TypedDict

from rlhf_cli.common.words import has_words, split_words, word_ngrams
from rlhf_cli.distributed.ranks import map_over_ranks
from rlhf_cli.ops.diversity import repetition
from rlhf_cli.options.schema import AlarmConfig
from rlhf_cli.reward.shaping import Response

# A sign has the name of its alarm and of its option.
LOOPS = "repetition_rise"
BLANK = "blank_rise"
UNFINISHED = "ended_drop"
PHRASE = "overlap_rise"
SHORT = "length_drop"

PHRASE_WORDS = 4
LOOP_REPETITION = 0.5  # a response loops if more of its n-grams of tokens repeat an earlier one
RARE_PHRASE = 0.02  # of the initial responses; rarer phrases are not stored


class Sign(NamedTuple):
    """A sign of collapse.

    Attributes:
        predicate: Completes "the responses ...".
        warning_fraction: A rise beyond this fraction of its limit raises the alarm, unless it may be chance.
        may_be_intended: A reward can rightly ask for it, as for a format or a short answer.
    """

    predicate: str
    warning_fraction: float = 1.0
    may_be_intended: bool = False

    def describe(self, rise: float) -> str:
        return f"a further {rise:.0%} of the responses {self.predicate}"


SIGNS = {
    LOOPS: Sign("loop", 0.4),
    BLANK: Sign("are blank", 0.4),
    UNFINISHED: Sign("are unfinished"),
    PHRASE: Sign("share one phrase", may_be_intended=True),
    SHORT: Sign("have fewer than four words", may_be_intended=True),
}
MAY_BE_INTENDED = frozenset(name for name, sign in SIGNS.items() if sign.may_be_intended)


class Baseline(TypedDict):
    """The fraction of the initial policy's responses with each sign, and with each phrase that several share."""

    signs: dict[str, float]
    phrases: dict[str, float]


class SignCounts(NamedTuple):
    """The signs of each response, and the rise of each sign's fraction since the start."""

    by_response: list[list[str]]
    rises: dict[str, float]


def baseline_of(responses: Sequence[Response]) -> Baseline:
    """Measure the initial policy's responses. All ranks call it."""
    shared = _shared_phrases(map_over_ranks(_phrases, responses))
    signs = map_over_ranks(_own_signs, responses)
    return Baseline(
        signs={name: fmean(name in own for own in signs) for name in SIGNS},
        phrases={phrase: shared[phrase] for phrase in sorted(shared) if shared[phrase] >= RARE_PHRASE},
    )


def count_signs(responses: Sequence[Response], baseline: Baseline) -> SignCounts:
    """Compare responses with the initial policy's. All ranks call it.

    The shared phrase is the one that has spread most, so an opening that all responses always had hides no new one.
    """
    signs = map_over_ranks(_own_signs, responses)
    rises = {name: fmean(name in own for own in signs) - baseline["signs"][name] for name in SIGNS}
    phrases = map_over_ranks(_phrases, responses)
    spread = ((now - baseline["phrases"].get(text, 0.0), text) for text, now in _shared_phrases(phrases).items())
    rises[PHRASE], phrase = max(spread, default=(0.0, ""))
    for own, own_phrases in zip(signs, phrases, strict=True):
        if rises[PHRASE] > AlarmConfig.overlap_rise and phrase in own_phrases:
            own.append(PHRASE)
    return SignCounts(signs, {name: round(rise, 9) for name, rise in rises.items()})  # 0.55 - 0.3 exceeds 0.25


def sign_limits(settings: AlarmConfig) -> dict[str, float]:
    """Return the limit on the rise of each sign that is not turned off."""
    return {name: getattr(settings, name) for name in SIGNS if getattr(settings, name)}


def exceeded_signs(rises: Mapping[str, float], limits: Mapping[str, float]) -> dict[str, str]:
    """Describe the signs that have risen by more than their limit."""
    return {name: SIGNS[name].describe(rises[name]) for name, limit in limits.items() if rises.get(name, 0.0) > limit}


def _own_signs(response: Response) -> list[str]:
    """Name the signs that a response shows without a comparison with others."""
    # Long lists and programs rightly repeat short n-grams, while a loop repeats those of any length.
    n = min(16, max(4, len(response.text_ids) // 16))
    has_sign = {
        LOOPS: repetition([response.text_ids], n) > LOOP_REPETITION,
        BLANK: not response.text.strip(),
        UNFINISHED: not response.is_finished,
        SHORT: not has_words(response.text, PHRASE_WORDS),
    }
    return [name for name, is_shown in has_sign.items() if is_shown]


def _phrases(response: Response) -> list[str]:
    """Return each phrase of a response once."""
    words = split_words(response.text.lower(), "contractions")
    return list(dict.fromkeys(map(" ".join, word_ngrams(words, PHRASE_WORDS))))


def _shared_phrases(by_response: Sequence[list[str]]) -> dict[str, float]:
    """Return the fraction of the responses with each phrase that at least two of them have."""
    counts = Counter(chain.from_iterable(by_response))
    return {phrase: count / len(by_response) for phrase, count in counts.items() if count > 1}
