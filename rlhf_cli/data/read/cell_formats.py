"""Show a value as a spreadsheet in English does, for the common number formats of ECMA-376."""

from __future__ import annotations

import datetime
import re
from decimal import ROUND_HALF_UP, Decimal, localcontext

# A quoted or escaped text, a currency, or a character that stands for itself.
LITERAL = r'"(.*?)"|\\(.)|\[\$([^-\]]+)[^\]]*\]|([-$+/():\' ]|[^\0-\x7f])'
TOKEN = re.compile(rf"{LITERAL}|([#0][#0,]*(?:\.0*#*)?|am/pm|general|(.)\6*)", re.IGNORECASE)
# Padding, colors, and the marks of English.
INVISIBLE = re.compile(r'(".*?"|\\.)|[_*].|\[(?:black|blue|green|red|color ?\d+|\$-(?:0?[48]09|en-\w\w))\]', re.I)
SECTION = re.compile(r'(?:^|;)((?:".*?"|\\.|[^;])*)')
DIGITS = re.compile(r"(#+,#*[#0]|#+0*|0+)(?:\.(0+)(#*))?")
DATE_CODES = {"yyyy": "%Y", "yy": "%y", "mmmm": "%B", "mmm": "%b", "mm": "%m", "m": "%-m"}
DATE_CODES |= {"dddd": "%A", "ddd": "%a", "dd": "%d", "d": "%-d"}
TIME_CODES = {"hh": "%H", "h": "%-H", "nn": "%M", "n": "%-M", "ss": "%S", "s": "%-S", "am/pm": "%p"}  # n: minutes

type Tokens = list[tuple[str, str]]  # a literal text or a code in lower case; the other is ""


def shown(value: object, number_format: str) -> str:
    """Return the text of a cell without its padding. Raises LookupError for a format that is not supported."""
    sections = [_tokens(section) for section in SECTION.findall(INVISIBLE.sub(r"\1", number_format))]
    if isinstance(value, str):
        return _joined(sections[-1], {"@": value}) if ("", "@") in sections[-1] else value
    if isinstance(value, int | float):
        return _number(Decimal(f"{value:.15g}"), sections)  # Excel's precision
    if isinstance(value, datetime.time):
        return _date(datetime.datetime.combine(datetime.date(2000, 1, 1), value), sections[0], TIME_CODES)
    if isinstance(value, datetime.datetime):
        return _date(value, sections[0], DATE_CODES | TIME_CODES)
    raise LookupError(number_format)


def _tokens(section: str) -> Tokens:
    return [("".join(found[:4]), found[4].lower()) for found in TOKEN.findall(section)]


def _joined(tokens: Tokens, meanings: dict[str, str]) -> str:
    return "".join(meanings[code] if code else text for text, code in tokens)


def _number(value: Decimal, sections: list[Tokens]) -> str:
    """The sections are for positive numbers, negative ones, zero and text."""
    sections = [section for section in sections if {code for _, code in section if code} != {"@"}]
    sections = sections or [[("", "general")]]
    if any(code.startswith("[") for section in sections for _, code in section):  # a condition selects the section
        raise LookupError(value)
    own = 1 if value < 0 else 2 if value == 0 else 0
    tokens = sections[own if own < len(sections) else 0]
    size = abs(value) * 100 ** tokens.count(("", "%"))
    meanings = {"%": "%", "general": f"{float(size):.15g}"} | ({"??": ""} if ("-", "") in tokens and not size else {})
    match [found for _, code in tokens if (found := DIGITS.fullmatch(code))]:
        case [found]:
            whole, decimals, optional = found.groups("")
            with localcontext(rounding=ROUND_HALF_UP):
                digits = f"{size:{',' * (',' in whole)}.{len(decimals + optional)}f}"
            size = Decimal(digits.replace(",", ""))
            before, point, after = digits.partition(".")
            after = after.rstrip("0").ljust(len(decimals), "0")
            meanings[found[0]] = before.lstrip("0").zfill(whole.count("0")) + point + after
    sign = "-" if own == 1 and len(sections) == 1 and size else ""
    return sign + _joined(tokens, meanings).strip()


def _date(value: datetime.datetime, tokens: Tokens, codes: dict[str, str]) -> str:
    places = [index for index, (_, code) in enumerate(tokens) if code[:1].isalpha()]
    letters = ["", *(tokens[index][1][0] for index in places), ""]
    for index, before, after in zip(places, letters, letters[2:], strict=False):
        if tokens[index][1] in ("m", "mm") and (before == "h" or after == "s"):
            tokens[index] = ("", tokens[index][1].replace("m", "n"))
    if "a" in letters:
        codes = codes | {"hh": "%I", "h": "%-I"}
    rounded = value + datetime.timedelta(seconds=0.5)
    return _joined(tokens, {code: rounded.strftime(meaning) for code, meaning in codes.items()} | {",": ",", ".": "."})
