"""Read a plain number with its currency sign, percent sign, unit or base."""

from __future__ import annotations

import re
from decimal import Decimal
from typing import NamedTuple

DIGITS = r"(?:[0-9]{1,3}(?:,[0-9]{3})+|[0-9]+)(?:\.[0-9]+)?|\.[0-9]+"
NUMBER = re.compile(
    rf"([-+]?) ?[$€£¥]? ?(-?(?:{DIGITS}))"  # sign, currency, digits
    r"(?:\\times10\^\{(-?[0-9]{1,4})\})?"  # power of ten
    r"(?: ?(%|percent\b))?(?: ?(?:°|\^\{?\\circ\}?) ?[CF]?)?((?: .*)?)"  # percent, degrees, words
)
TEXT_COMMAND = re.compile(r"\\(?:text\w*|mathrm|mathbf|mbox)\{([^{}]*)\}")
SCIENTIFIC = re.compile(r"-?[0-9]e[-+][2-4]")  # notation.py leaves these, since e may also be Euler's number
UNIT = re.compile(
    r"(?:[A-Za-z]{3,}|[ckm][gml]|[gmlshL](?!\^)|mL|ft|lb|oz|hr|in|sq|[ap]m|[AP]M|a(?= ))"
    r"(?:[ /-][A-Za-z]+)*(?:\^[23])?"
)
SCALES = {"hundred": 100, "thousand": 10**3, "million": 10**6, "billion": 10**9, "trillion": 10**12}
# Words that change the value of a number beside them, unless they describe a noun, as in "12 third graders"
NOT_A_UNIT = re.compile(
    r"\b(?:pi|and|or|not|plus|minus|over|divided|squared|cubed|factorial|root|sqrt|sin|cos|tan|log|exp|abc|xyz|dozen"
    r"|halves|(?:half|third|fourth|fifth|sixth|seventh|eighth|ninth|tenth)(?:s|(?![ -](?!of\b)\w))|theta|alpha|beta)\b"
)
BASE_NAMES = {"two": 2, "three": 3, "four": 4, "five": 5, "six": 6, "seven": 7, "eight": 8, "nine": 9, "ten": 10}
PREFIXES = {"0b": 2, "0o": 8, "0x": 16}
NUMERAL = re.compile(rf"(-?(?:[0-9][0-9a-f.]*|[a-f][0-9a-f]+))(?:_(?:base)?([0-9]{{1,2}}|{'|'.join(BASE_NAMES)}))?")


class Number(NamedTuple):
    value: Decimal
    is_percent: bool = False


def as_number(text: str) -> Number | None:
    """A plain number with an optional currency sign, percent sign or unit; None for anything else.

    >>> as_number("$1,000") == as_number("1000.0 meters")
    True
    """
    text = TEXT_COMMAND.sub(r" \1", text)
    if SCIENTIFIC.fullmatch(text):
        return Number(Decimal(text))
    text = re.sub(r"\\[!,; ]|~", " ", text).replace("\\$", "$").replace("\\%", "%")
    number = NUMBER.fullmatch(" ".join(text.split()).removesuffix("."))
    if number is None:
        return None
    sign, digits, exponent, percent, words = number.groups()
    value = Decimal(f"{digits.replace(',', '')}e{exponent or 0}")
    first, _, rest = words.strip().partition(" ")
    if first in SCALES:
        value *= SCALES[first]
        words = rest
    unit = words.strip()
    if unit and (not UNIT.fullmatch(unit) or NOT_A_UNIT.search(unit)):
        return None
    return Number(value.copy_negate() if sign == "-" else value, bool(percent))


def as_numeral(text: str) -> tuple[str, int | None] | None:
    """The digits and the base, if given, of `52_8`, `52_{eight}`, `0o52` or `52`."""
    text = re.sub(r"\\[ ,;]|[\s{}()]", "", TEXT_COMMAND.sub(r"\1", text)).lower()
    if text[:2] in PREFIXES:
        text = f"{text[2:]}_{PREFIXES[text[:2]]}"
    numeral = NUMERAL.fullmatch(text)
    if numeral is None:
        return None
    digits, base = numeral.groups()
    return digits.lstrip("0"), (BASE_NAMES.get(base) or int(base)) if base else None
