"""Decide the comparisons that need no SymPy, or that math-verify would get wrong."""

from __future__ import annotations

import re
from decimal import Decimal

from rlhf_cli.reward.math.cjk.numerals import asked_scale
from rlhf_cli.reward.math.clock import Time, are_same_time, as_time
from rlhf_cli.reward.math.numbers import Number, as_number, as_numeral
from rlhf_cli.reward.math.units import are_in_conflict
from rlhf_cli.reward.math.values import Value

RATIO = re.compile(r"\d+ ?: ?\d+")


def in_asked_scale(reference: Value, answer: Value, prompt: str) -> Value:
    """The reference, multiplied by a scale that the question names if the answer has it too: 3万元 for 多少万元."""
    scale = asked_scale(prompt)
    if scale is None:
        return reference
    expected = as_number(reference.text)
    given = as_number(answer.text)
    if expected is None or given is None or given.value != expected.value * scale:
        return reference
    return Value(f"{given.value:f}")


def compare_directly(reference: Value, answer: Value) -> bool | None:
    """Whether units, equal strings, times, numerals or plain numbers agree. None if math-verify has to decide."""
    if are_in_conflict(reference.unit, answer.unit):
        return False
    if reference.text == answer.text:
        return True
    for compare in (_compare_times, _compare_numerals, _compare_numbers):
        is_equal = compare(reference.text, answer.text)
        if is_equal is not None:
            return is_equal
    return None


def _compare_times(reference: str, answer: str) -> bool | None:
    expected = as_time(reference)
    given = as_time(answer)
    if expected is None:
        return None if given is None else _compare_with_time(given, reference)
    return _compare_with_time(expected, answer) if given is None else are_same_time(expected, given)


def _compare_with_time(time: Time, other: str) -> bool | None:
    """Compare a time with an answer that is not one. A full hour equals its number."""
    is_full_hour = not time.minute and not time.second
    if time.may_be_ratio or (not time.half and not is_full_hour and RATIO.fullmatch(other)):
        return None
    number = as_number(other)
    return is_full_hour and number is not None and number.value == time.hour


def _compare_numerals(reference: str, answer: str) -> bool | None:
    """Compare the digits if a base is given. The problem names the base, so one side may omit it."""
    expected = as_numeral(reference)
    given = as_numeral(answer)
    if expected is None or given is None:
        return None
    bases = {expected[1], given[1]} - {None}
    return (len(bases) == 1 and expected[0] == given[0]) if bases else None


def _compare_numbers(reference: str, answer: str) -> bool | None:
    expected = as_number(reference)
    given = as_number(answer)
    if expected is None or given is None:
        return None
    pairs = [(expected.value, given.value)]
    if expected.is_percent != given.is_percent:  # 50% answers both "what percentage" and "what fraction"
        pairs.append((_fraction(expected), _fraction(given)))
    if any(one == other for one, other in pairs):
        return True
    is_close = any(abs(one - other) < abs(one) / 1000 for one, other in pairs)
    return None if is_close and "." in reference + answer else False  # one of them may be rounded


def _fraction(number: Number) -> Decimal:
    return number.value / 100 if number.is_percent else number.value
