"""Compare a program's output with the expected output of a case."""

from __future__ import annotations

import json
import math
import re
from decimal import Decimal
from functools import partial
from typing import Any

from rlhf_cli.reward.code.cases import Cases

TOLERANCE = 1e-6  # absolute or relative, as most contest problems with real answers allow
NUMBER = re.compile(r"[-+]?(?:[0-9]+(?:\.[0-9]*)?|\.[0-9]+)(?:[eE][-+]?[0-9]+)?")
REAL = re.compile(r"\.[0-9]|[eE][-+]")
INTEGER = re.compile(r"-?(?:0|[1-9][0-9]*)")
YES_OR_NO = ("yes", "no")


def is_correct(cases: Cases, number: int, output: bytes) -> bool:
    if _matches(cases, number, output, is_real=False):
        return True
    # In this order, since the outputs of a problem can take 100 MB.
    return _matches(cases, number, output, is_real=True) and _has_real_answers(cases)


def _matches(cases: Cases, number: int, output: bytes, is_real: bool) -> bool:
    expected = cases.outputs[number]
    if not cases.function:
        return same_text(output.decode("utf-8", "replace"), expected, is_real)
    try:
        value = json.loads(output, parse_int=Decimal)  # `int` has a limit on digits
        return same_value(value, expected, is_real) or (cases.is_wrapped and same_value(value, expected[0], is_real))
    except ValueError, RecursionError:
        return False


def _has_real_answers(cases: Cases) -> bool:
    """Whether any expected output has a real number. Such a problem may store the answer 2.0 as 2."""
    if not cases.function:
        return any(REAL.search(token) and NUMBER.fullmatch(token) for text in cases.outputs for token in text.split())
    pending = list(cases.outputs)
    while pending:
        value = pending.pop()
        if isinstance(value, float) and math.isfinite(value):
            return True
        if isinstance(value, list | tuple | dict):
            pending += value.values() if isinstance(value, dict) else value
    return False


def same_text(output: str, expected: str, is_real: bool = False) -> bool:
    """Compare token by token, so that whitespace does not matter. `is_real`: the problem has real answers."""
    wanted = expected.split()
    tokens = output.split(maxsplit=len(wanted))
    same = partial(_same_token, is_real=is_real)
    return tokens == wanted or (len(tokens) == len(wanted) and all(map(same, tokens, wanted, strict=True)))


def _same_token(token: str, expected: str, is_real: bool) -> bool:
    if token == expected or (expected.lower() in YES_OR_NO and token.lower() == expected.lower()):
        return True
    if not NUMBER.fullmatch(token) or not NUMBER.fullmatch(expected):
        return False
    if REAL.search(expected):
        return _is_close(float(token), float(expected))
    if token.rstrip("0") == f"{expected}.":  # 5.0 for 5, but 007 is not 7
        return True
    if is_real and REAL.search(token) and INTEGER.fullmatch(expected):
        return _is_close_to_integer(float(token), Decimal(expected))
    return False


def same_value(value: Any, expected: Any, is_real: bool = False) -> bool:
    """Python's `==` on JSON values, with the tolerance for real numbers. `is_real`: the problem has real answers."""
    if isinstance(expected, list | tuple):
        same = partial(same_value, is_real=is_real)
        return isinstance(value, list) and len(value) == len(expected) and all(map(same, value, expected, strict=True))
    if isinstance(expected, dict):
        expected = {str(key): item for key, item in expected.items()}
        has_keys = isinstance(value, dict) and value.keys() == expected.keys()
        return has_keys and all(same_value(value[key], item, is_real) for key, item in expected.items())
    if isinstance(expected, float) and isinstance(value, float | Decimal):
        return value == expected or _is_close(float(value), expected)
    if is_real and type(expected) is int and isinstance(value, float):
        return _is_close_to_integer(value, Decimal(expected))
    return bool(value == expected)


def _is_close_to_integer(value: float, expected: Decimal) -> bool:
    """Another integer is never close: a problem with real answers may also ask for a large count."""
    return int(value) == expected if value.is_integer() else _is_close(value, float(expected))


def _is_close(value: float, expected: float) -> bool:
    return math.isfinite(expected) and math.isclose(value, expected, rel_tol=TOLERANCE, abs_tol=TOLERANCE)
