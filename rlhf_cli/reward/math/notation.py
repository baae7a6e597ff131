"""Rewrite the usual notations for numbers and roots as the LaTeX that math-verify reads correctly.

References and responses go through the same functions.
"""

from __future__ import annotations

import re
import unicodedata

from rlhf_cli.reward.math.cjk.phrases import in_english

SYMBOLS = str.maketrans(
    {
        **dict.fromkeys("\u2044\u2215", "/"),
        "\u2212": "-",
        "\u2236": ":",
        "\u2019": "'",
        "\u00a0": " ",
        "π": r"\pi ",
        "∞": r"\infty ",
    }
)
OPERATORS = str.maketrans({"×": r"\times ", "·": r"\cdot ", "⋅": r"\cdot ", "÷": r"\div ", "±": r"\pm "})
SUPERSCRIPT = re.compile("[⁺⁻]?[⁰¹²³⁴⁵⁶⁷⁸⁹]+")
SUBSCRIPT = re.compile("[₀-₉]+")
FRACTION_SIGN = re.compile(r"(?:(?<=\d) )?([¼-¾⅐-⅞])")
# Two prices, as in "$5 and $8", enclose no formula.
FORMULA = re.compile(
    r"(\$\$[^$]{1,2000}\$\$|\\\(.{1,500}?\\\)|\\\[.{1,2000}?\\\]"
    r"|(?<!\\)\$(?!\d[^$\n]{0,500}? [a-z]{2,} )[^$\n]{1,500}(?:\\\$[^$\n]{1,99})?(?<!\\)\$(?!\d))",
    re.DOTALL,
)
DELIMITERS = re.compile(r"\A(?:\$+|\\.)|(?:\$+|\\.)\Z")
START = r"(?<![\w.])"  # of a number

THOUSANDS = re.compile(r"(?<=\d)(?:\{,\} ?|,\\! ?|\\,|[\u2009\u202f'])(?=\d{3}(?!\d))")
SPACED_THOUSANDS = re.compile(rf"{START}(?<![\^/])(?<!\d )[1-9]\d{{0,2}}(?:(?: |\\ |~)\d{{3}})+(?!/| ?\d)")
# Digit groups that cannot be a list: 1_000, 12,34,567, 1,000 or \frac{1,234}{5}
COMMA_THOUSANDS = re.compile(
    r"\A[1-9]\d{0,2}(?:_\d{3})+\Z|\A[1-9]\d?(?:,\d\d)+,\d{3}\Z"
    rf"|{START}(?<!\d,)[1-9]\d{{0,2}}(?=(?:,\d{{3}}){{0,9}},0\d\d)(?:,\d{{3}})+(?!\d)"
    r"|(?:(?<=frac\{)|(?<=sqrt\{)|(?<=\}\{)|\A(?=[\d,]+ ?(?:\\pi|\\sqrt)))[1-9]\d{0,2}(?:,\d{3})+(?!\d)"
)
E_NOTATION = re.compile(rf"{START}(\d+(?:\.\d*)?|\.\d+)[eE]([-+]?\d{{1,4}})(?!\w|\.\d)")
WITH_EULERS_NUMBER = re.compile(r"[2-9]e[-+][1-4]")  # more likely 2e - 1 than 0.2
POWER_OF_TEN = re.compile(
    r"(?<=\d)(?: |\\,)*(?:\\times|\\cdot|[xX×·⋅*])(?: |\\,)*10 ?(?:\^|\*\*) ?"
    r"(?:\{ ?([-+]?\d+) ?\}|\(([-+]?\d+)\)|([-+]?\d+)(?!\.?\d))"
)
BARE_EXPONENT = re.compile(r"(?<=\d)\^(?:(-\d+)(?!\.?\d)|\((-\d+)\))")

DECIMAL_START = rf"{START}(\d{{0,20}})\.(\d{{0,20}}?)"
REPEATING = [
    re.compile(DECIMAL_START + r"\\(?:overline|bar) ?(\{\d{1,99}\}|\d)"),
    re.compile(DECIMAL_START + r"(\\dot ?\{?\d\}?(?:\d{0,99}\\dot ?\{\d\}|\d{0,99}\\dot ?\d)?)"),
    re.compile(DECIMAL_START + "((?:\\d[\u0304\u0305]){1,99})"),
    re.compile(rf"{START}(\d{{1,20}})\.()\((\d{{1,99}})\)"),
    re.compile(DECIMAL_START + r"(?:(\d{1,6}?)\3{2,99}|(\d{3,6})\4)(?:\.\.\.|…| ?\\[lc]?dots)"),
]
PERIOD_IN_PARENTHESES = re.compile(r"(?<![^-])(\d{1,20})\.(\d{1,20})\((\d{1,99})\)\Z")  # elsewhere, a product
MIXED_NUMBER = re.compile(rf"{START}(?<![\^/])(\d{{1,9}})(?: |\\[ ,]| and )(\d{{1,9}})/(\d{{1,9}})(?!\.?\d|/)")
ORDINAL = re.compile(r"(?<=\d)\^\{?\\(?:text|mathrm)\{(?:st|nd|rd|th)\}\}?")

ROOT = re.compile(r"(?<![\\A-Za-z])(?:math\.)?(?:sqrt|cbrt)(?= ?[({\d])|[√∛∜]|\\sqrt(?= ?(?:\(|\d[\d.]))")
ROOT_INDEX = {"cbrt": "[3]", "∛": "[3]", "∜": "[4]"}
RADICAND = re.compile(r" ?(?:(-?\d+(?:\.\d+)?|\\pi|[A-Za-z])|([({]))")
BRACKET = re.compile(r"\\.|[(){}]", re.DOTALL)
ODD_ROOT_OF_NEGATIVE = re.compile(r"(\\sqrt\[[3579]\])\{-(\d+(?:\.\d+)?)\}")

# math-verify adds numbers that stand side by side, as if they were a mixed number: `1 2 3` is 6 and `2(3)` is 5.
SPACE = r"(?:\s|~|\\[ ,;:]|\\q?quad)"
SIDE_BY_SIDE = re.compile(rf"(\\[dt]?frac ?\d ?\d|(?:[_^]|\\sqrt) ?\d+)|{START}(\d+(?:\.\d+)?){SPACE}+(?=\d)")
IMPLICIT_PRODUCT = re.compile(r"((?<![\w.^])\d+(?:\.\d+)?|\)) ?(?=(?:\\left)?\((?:[\d./]+|\\frac\{\d+\}\{\d+\})[)\\])")


def normalize(text: str) -> str:
    """Rewrite the notations that mean the same in prose and in an expression."""
    text = in_english(text).translate(SYMBOLS)
    text = SUPERSCRIPT.sub(lambda match: _script("^", match[0]), text)
    text = SUBSCRIPT.sub(lambda match: _script("_", match[0]), text)
    text = FRACTION_SIGN.sub(_fraction, text)
    text = re.sub(r"(?<!\w)\u2013(?=[\d\\])", "-", text)  # an en dash as a minus sign
    text = re.sub(r"(?i)\b(?:negative|minus) (?=\d)", "-", text)
    text = re.sub(r"(?<=\d) ?(\\text\{)? \(?(?:in )?base (\d+)\)?(?(1)\})", r"_{\2}", text)
    text = re.sub(r"\\(?:text|mathrm)\{ ?(ln|sin|cos|tan|log|exp) ?\}(?= ?[\d(_^\\])", r"\\\1 ", text)
    text = THOUSANDS.sub("", text)
    text = SPACED_THOUSANDS.sub(_digits, text)
    text = re.sub(r"(?<=\d)\{,\}(?=\d)", ".", text)
    text = re.sub("[\u2009\u202f]", " ", text)
    text = E_NOTATION.sub(_scientific, text)
    text = POWER_OF_TEN.sub(lambda match: rf"\times10^{{{match[match.lastindex or 0].lstrip('+')}}}", text)
    text = BARE_EXPONENT.sub(lambda match: f"^{{{match[1] or match[2]}}}", text)
    for pattern in REPEATING:
        text = pattern.sub(_repeating, text)
    text = MIXED_NUMBER.sub(_mixed_number, text)
    return ODD_ROOT_OF_NEGATIVE.sub(r"(-\1{\2})", _with_latex_roots(text))


def normalize_expression(text: str) -> str:
    """Rewrite what is unambiguous only in an expression. `normalize` comes first."""
    text = text.translate(OPERATORS).strip()
    text = COMMA_THOUSANDS.sub(_digits, text)
    text = ORDINAL.sub("", text)
    text = PERIOD_IN_PARENTHESES.sub(_repeating, text)
    text = re.sub(r"(?<![\\A-Za-z])pi\b", r"\\pi", text)
    text = re.sub(r"(?<=\d)i\b", " i", text)  # math-verify takes the i of 2i and that of 1 + i for different symbols
    text = re.sub(r"\^\((-?\d+(?:/\d+)?)\)", r"^{\1}", text)
    return IMPLICIT_PRODUCT.sub(r"\1\\cdot", text)


def with_commas(text: str) -> str:
    """Make a list of numbers that stand side by side."""
    return SIDE_BY_SIDE.sub(lambda match: match[1] or f"{match[2]}, ", text)


def after_group(text: str, start: int) -> int:
    """The position after the bracket that closes the parenthesis or brace before `start`, or 0."""
    steps = {"(": 1, ")": -1} if text[start - 1] == "(" else {"{": 1, "}": -1}
    depth = 1
    for bracket in BRACKET.finditer(text, start):
        depth += steps.get(bracket[0], 0)
        if not depth:
            return bracket.end()
    return 0


def _digits(match: re.Match[str]) -> str:
    return re.sub(r"\D", "", match[0])


def _script(mark: str, characters: str) -> str:
    plain = unicodedata.normalize("NFKC", characters).translate(SYMBOLS)
    return f"{mark}{plain}" if len(plain) == 1 else f"{mark}{{{plain}}}"


def _fraction(match: re.Match[str]) -> str:
    numerator, denominator = unicodedata.normalize("NFKC", match[1]).split("\u2044")
    return rf"\frac{{{numerator}}}{{{denominator}}}"


def _scientific(match: re.Match[str]) -> str:
    if WITH_EULERS_NUMBER.fullmatch(match[0]):
        return match[0]
    number = rf"{match[1].rstrip('.')}\times10^{{{int(match[2])}}}"
    is_divisor = match.string[: match.start()].endswith(("/", "/ "))
    return f"({number})" if is_divisor else number


def _repeating(match: re.Match[str]) -> str:
    """A repeating decimal as a fraction."""
    whole, fixed = match.group(1, 2)
    period = re.sub(r"\D", "", match[3] or match[4])
    numerator = int(f"0{whole}{fixed}{period}") - int(f"0{whole}{fixed}")
    return rf"\frac{{{numerator}}}{{{'9' * len(period)}{'0' * len(fixed)}}}"


def _mixed_number(match: re.Match[str]) -> str:
    is_proper = int(match[2]) < int(match[3])
    return rf"{match[1]}\frac{{{match[2]}}}{{{match[3]}}}" if is_proper else match[0]


def _with_latex_roots(text: str) -> str:
    for root in reversed(list(ROOT.finditer(text))[-200:]):  # inner roots first; the answer is near the end
        radicand = RADICAND.match(text, root.end())
        if radicand is None:
            continue
        end = radicand.end() if radicand[1] else after_group(text[: root.end() + 500], radicand.end())
        if end:
            inside = radicand[1] or text[radicand.end() : end - 1]
            index = ROOT_INDEX.get(root[0].removeprefix("math."), "")
            text = rf"{text[: root.start()]}\sqrt{index}{{{inside}}}{text[end:]}"
    return text
