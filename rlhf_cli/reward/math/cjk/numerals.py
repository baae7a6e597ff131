"""Rewrite Chinese and Japanese numerals with digits: 四十二, 3万5千, 1.2億, 三分之一."""

from __future__ import annotations

import math
import re
from decimal import Decimal

from rlhf_cli.reward.math.cjk.words import COUNTER, HAN

DIGITS = str.maketrans("〇零一二两兩三四五六七八九", "0012223456789")
FORMAL = str.maketrans("壹贰叁肆伍陆柒捌玖拾佰仟", "一二三四五六七八九十百千")  # as on an invoice
SCALES = {"十": 10, "百": 100, "千": 1000, "万": 10**4, "萬": 10**4, "亿": 10**8, "億": 10**8, "兆": 10**12}
ARABIC = r"(?<![\d.])\d{1,15}(?:,\d{3}){0,4}(?:\.\d{1,9})?(?!\d)"
# 几 is "a few", 零件 "a part", and 一共 "in all".
DIGIT = "(?:[〇二两兩三四五六七八九几幾]|零(?![件钱食花售用])|一(?![共样樣起定些直般緒]))"
SCALE = "(?:[十万萬亿億]|百(?!分[点比率数])|千(?![米克瓦卡焦帕赫])|兆(?![瓦帕赫字]))"  # 千米 is a kilometer
FACTOR = rf"{ARABIC} ?(?=[多余]?{SCALE})"
# A number belongs to only one part, or a loop such as 1万1万1万 would take exponential time.
PART = rf"(?:{FACTOR}|{DIGIT}|[多余数]?{SCALE}(?: (?={FACTOR})| ?(?!{FACTOR}){ARABIC})?)"
NUMERAL = rf"{PART}{{1,30}}(?:[点點]{DIGIT}{{1,9}}(?![十分刻]){SCALE}{{0,2}})?"
NUMBER = rf"{NUMERAL}|{ARABIC}"
FRACTION = re.compile(rf"(?:({NUMBER}) ?[又と] ?)?({NUMBER}) ?分[之の] ?({NUMBER})")
NUMERAL_IN_TEXT = re.compile(rf"〔[^〔〕]{{0,99}}〕|({NUMERAL})")
# The scale of a unit, as in 百万円. 万一 is "in case", and 千万别 "by no means".
UNIT_SCALE = "[百千]?[万萬亿億]{1,2}(?![一不别要])|[千兆](?=[元円])"
ASKED_SCALE = re.compile(rf"(?:多少|几|幾|何|[(（]\s*[)）]|__|[单単]位[:：为是は])\s*({UNIT_SCALE})")

# A single numeral is also part of words and names, such as 三角形 (triangle), and 一 is the indefinite article.
AFTER_NUMBER = re.compile(rf"[多余]?(?:{COUNTER}| ?(?:[^{HAN}ァ-ヿ ]|\Z|[或和到至]))")
IN_WORD = re.compile(r"(?<=[这這那第每上])|[几幾百千万萬亿億兆]|一[^\W半]{2}(?<!で)|[二两兩]人")


def with_digits(text: str) -> str:
    """A text with each numeral as digits, or in 〔〕 if it has no single value, such as 三四 (three or four)."""
    text = re.sub("[壹贰叁肆伍陆柒捌玖拾佰仟万亿零]{2,}", lambda formal: formal[0].translate(FORMAL), text)
    return NUMERAL_IN_TEXT.sub(_numeral, FRACTION.sub(_fraction, text))


def asked_scale(prompt: str) -> int | None:
    """The scale in which a question wants its answer, as in 多少万元 (how many ten thousands of yuan)."""
    asked = None if prompt.isascii() else ASKED_SCALE.search(prompt)
    return math.prod(SCALES[scale] for scale in asked[1]) if asked else None


def _fraction(match: re.Match[str]) -> str:
    whole, denominator, numerator = (_digits(part) if part else "" for part in match.groups())
    if whole is None or denominator is None or numerator is None:
        return f"〔{match[0]}〕"
    if match[2] == "百" and not whole:
        return f"{numerator}%"
    return rf"{whole}\frac{{{numerator}}}{{{denominator}}}"


def _numeral(match: re.Match[str]) -> str:
    if not match[1]:
        return match[0]
    is_word = IN_WORD.match(match.string, match.start()) or not AFTER_NUMBER.match(match.string, match.end())
    if len(match[0]) == 1 and is_word:
        return match[0]
    return _digits(match[0]) or f"〔{match[0]}〕"


def _digits(numeral: str) -> str | None:
    whole, *decimals = re.split("[点點]", re.sub("[ ,]", "", numeral))
    value = _value(whole)
    if value is not None and decimals:
        value = _value(f"{value}.{decimals[0].translate(DIGITS)}")
    return None if value is None else f"{value.normalize():f}"


def _value(numeral: str) -> Decimal | None:
    """The value of what stands before the largest scale, times that scale, plus the value of the rest."""
    largest = max(numeral, key=lambda character: SCALES.get(character, 0))
    if largest not in SCALES:
        digits = numeral.translate(DIGITS)
        is_range = len(numeral) == 2 and not numeral.isascii() and "0" not in digits
        return Decimal(digits) if re.fullmatch(r"\d+(?:\.\d+)?", digits) and not is_range else None
    scale = SCALES[largest]
    head, _, tail = numeral.rpartition(largest)
    if len(tail) == 1 and tail not in SCALES and scale > 10:  # 三百五 is 350 in Chinese and 305 in Japanese
        return None
    factor = _value(head or "1")
    rest = _value(tail.lstrip("零〇") or "0")
    if factor is None or rest is None or rest >= scale or largest in head:
        return None
    return factor * scale + rest
