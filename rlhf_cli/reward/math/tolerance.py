"""Compare SymPy values exactly, except for a decimal that is rounded to enough significant digits.

math-verify's own tolerance is absolute, which makes all small values equal. Only the grader process loads this file.
"""

from __future__ import annotations

import re
from decimal import Decimal
from typing import Any

import sympy
from math_verify.grader import get_pct_val, safe_sympy_doit, sympy_solve_and_compare

SIGNIFICANT_DIGITS = 6
SIGNIFICANT_DIGITS_AT_SIX_PLACES = 4  # 0.012346 for 1/81: six decimal places are a common convention
DECIMAL = re.compile(r"(?<![\d.])(\d{0,99}\.\d{1,99})(?!\d)(?:\\times10\^\{(-?\d{1,4})\})?( ?\\?%)?")


def exact(value: Any) -> Any:
    """A parsed value with each decimal as the fraction that it spells, so that floating point loses no digit."""
    if isinstance(value, sympy.MatrixBase):
        return value.applyfunc(exact)
    if isinstance(value, sympy.Float):
        return sympy.Rational(str(value))
    if not isinstance(value, sympy.Basic) or not value.has(sympy.Float):
        return value
    arguments = map(exact, getattr(value, "_unsorted_args", value.args))  # math-verify needs the written order
    if isinstance(value, sympy.Add | sympy.Mul | sympy.Pow | sympy.Rel):
        return value.func(*arguments, evaluate=False)
    return value.func(*arguments)


def rounded_decimals(text: str) -> dict[Any, Any]:
    """The decimals of a text that have enough digits to stand for a nearby value, each with its last place's value."""
    decimals = {}
    for digits, exponent, percent in DECIMAL.findall(re.sub(r"(?<=\d),(?=\d{3}[,.])", "", text)):
        places = len(digits.partition(".")[2])
        needed = SIGNIFICANT_DIGITS_AT_SIX_PLACES if places >= 6 else SIGNIFICANT_DIGITS
        if len(Decimal(digits).as_tuple().digits) < needed:
            continue
        power = sympy.Integer(10) ** int(exponent or 0)
        for scale in (power, power / 100) if percent else (power,):
            decimals[sympy.Rational(digits) * scale] = scale / 10**places
    return decimals


def are_equal(decimals: dict[Any, Any], one: Any, other: Any, *_absolute_tolerances: int) -> bool:
    """Stands in for math-verify's `sympy_numeric_eq`, once `rounded_decimals` of both texts is bound.

    math-verify calls it for each element of a tuple, set, interval or equation, and simplifies if it returns False.
    """
    has_one_percent = (get_pct_val(one) is None) != (get_pct_val(other) is None)
    if has_one_percent and are_equal(decimals, get_pct_val(one, one), get_pct_val(other, other)):
        return True  # 50% is also 50
    one = safe_sympy_doit(one)
    other = safe_sympy_doit(other)
    if isinstance(one, sympy.MatrixBase) and isinstance(other, sympy.MatrixBase):
        return one.shape == other.shape and all(are_equal(decimals, *pair) for pair in zip(one, other, strict=True))
    if one == other:
        return True
    if isinstance(one, sympy.Add) and isinstance(other, sympy.Add) and one.free_symbols:  # as from x = 0.333333
        constant, rest = one.as_independent(*one.free_symbols, as_Add=True)
        other_constant, other_rest = other.as_independent(*one.free_symbols, as_Add=True)
        return rest == other_rest and are_equal(decimals, constant, other_constant)
    return _is_finite_number(one) and _is_finite_number(other) and _are_equal_numbers(one, other, decimals)


def _is_finite_number(value: Any) -> bool:
    return bool(isinstance(value, sympy.Expr) and value.is_number and value.is_finite)


def _are_equal_numbers(one: Any, other: Any, decimals: dict[Any, Any]) -> bool:
    """Return whether one number is the other, or its rounded form. Irrational numbers must agree to 100 digits."""
    if _is_rounded(one, other, decimals) or _is_rounded(other, one, decimals):
        return True
    if (one - other).is_Rational:
        return bool(one - other == 0)
    difference = abs((one - other).evalf(15, maxn=300))
    size = abs(one.evalf())
    return bool(difference.is_comparable and size.is_comparable and difference * 10**100 < min(size, 1))


def have_same_solutions(one: Any, other: Any, *tolerances: int) -> bool:
    """Stands in for `sympy_solve_and_compare`, to which all equations without a real solution are the same."""
    return bool(sympy_solve_and_compare(one, other, *tolerances) and sympy.solve(one, one.free_symbols))


def _is_rounded(decimal: Any, value: Any, decimals: dict[Any, Any]) -> bool:
    """Whether `decimal` is `value`, rounded or cut off after its last digit."""
    place = decimals.get(abs(decimal)) if decimal.is_Rational else None
    if place is None or not value.is_real:
        return False
    excess = (value - decimal) * sympy.sign(decimal)
    if not excess.is_Rational:
        excess = excess.evalf()
    if not excess.is_comparable:
        return False
    if abs(excess) * 10**12 < min(abs(decimal), 10**6):  # a printed float, such as 0.30000000000000004
        return True
    if place < 1 and (value * 100).is_Integer:  # an amount in cents needs no rounding
        return False
    return bool(-place / 2 <= excess < place)
