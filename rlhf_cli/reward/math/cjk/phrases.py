"""Rewrite the punctuation of Chinese and Japanese, and the words that change a value."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable

from rlhf_cli.reward.math.cjk.numerals import ARABIC, UNIT_SCALE, with_digits
from rlhf_cli.reward.math.cjk.words import CJK, HAN, KATAKANA, LETTERS

Rewrites = list[tuple[str, str | Callable[[re.Match[str]], str]]]

# Full-width ASCII, and the signs of units such as ㎝
COMPATIBLE = map(chr, (0x3000, 0x2103, 0xFFE5, *range(0x3380, 0x33E0), *range(0xFF01, 0xFF5F)))
SYMBOLS = str.maketrans(
    {sign: unicodedata.normalize("NFKD", sign) for sign in COMPATIBLE}
    | dict.fromkeys("「」『』“”", " ")
    | {"，": ", ", "；": "; ", "【": " ", "】": ": ", "～": "〜", "㎡": " m²", "㎠": "cm²", "㎥": " m³", "㎤": "cm³"}
)
THOUSANDS = re.compile(r"(?<=[０-９])，(?=[０-９]{3}(?!\d))|(?<=\d)，(?=0\d\d(?!\d))")

HALVES = {"上午": "a", "早上": "a", "凌晨": "a", "午前": "a", "下午": "p", "晚上": "p", "傍晚": "p", "午後": "p"}


def _time(match: re.Match[str]) -> str:
    half, hour, minutes, half_hour = match.groups()
    if not (half or minutes or half_hour):
        return match[0]
    time = f" {hour}:{int(minutes or (30 if half_hour else 0)):02}"
    return f"{time} {HALVES[half]}.m." if half else time


MARKUP: Rewrites = [
    (rf"(?:\\[,; ])?\\(?:text\w*|mathrm|mbox)\{{([^{{}}{LETTERS}]*[{LETTERS}、][^{{}}]*)\}}", r" \1 "),
    (r"  +", " "),
    (rf"((?:\\boxed\{{|[$*]|\\\()-?{ARABIC})((?:[ $*}}]|\\[)\]]){{1,9}})({UNIT_SCALE})", r"\1\3\2"),
]
VALUES: Rewrites = [
    (rf"(?:负的?|負|マイナス|零下|氷点下|(?<![{KATAKANA}—])[ー—‐]) ?(?=\d|\\frac|根号|ルート)", "-"),
    (r"倍?(?:根号下?|根號|ルート) ?(?=[\d(])", "√"),
    (r"(?<=\d) ?パーセント", "%"),
    (rf"(?<![\d.])(\d) ?[成割](?! ?[\d{HAN}])", r"\g<1>0%"),
    (r"(?<=\d) ?[的の] ?(\d+) ?(?:次方|次幂|乗)(?!根)", r"^{\1}"),
    (r"(?<=\d) ?(?:的平方|的二次方|の二乗)(?!根)", "^2"),
    (r"(?<=\d) ?[比対] ?(?=\d)", ":"),
    (rf"(?:({'|'.join(HALVES)}) ?)?(?<![\d.])(\d\d?) ?[点點时時](?!間)(?: ?(\d\d?)(?!\d) ?分?|(半))?", _time),
    (r"(?<![\d.])(\d{1,9}) ?(?:[个個]半|(時間|[年天日倍米岁歳分])半(?![径分]))", r"\1.5\2"),
]


def in_english(text: str) -> str:
    """A text in which English rules find the values. Its other words stay, with spaces around them."""
    if not CJK.search(text):
        return text
    text = _rewritten(THOUSANDS.sub(",", text).translate(SYMBOLS), MARKUP)
    text = _rewritten(with_digits(text), VALUES)
    return re.sub(f" ?([{LETTERS}]+) ?", r" \1 ", text)


def _rewritten(text: str, rewrites: Rewrites) -> str:
    for pattern, replacement in rewrites:
        text = re.sub(pattern, replacement, text)
    return text
