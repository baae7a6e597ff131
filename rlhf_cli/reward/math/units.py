"""Recognize units of measurement, so that 5 km does not answer 5 cm. Units are not converted."""

from __future__ import annotations

import re

# Each unit with its spellings. A plural "s" is optional. The yuan and the yen stand under the dollar.
SPELLINGS = {
    "nm": "nanometer nanometre",
    "mm": "millimeter millimetre 毫米 ミリメートル",
    "cm": "centimeter centimetre 厘米 公分 センチメートル センチ",
    "dm": "decimeter decimetre 分米",
    "m": "meter metre 米 公尺 メートル",
    "km": "kilometer kilometre 千米 公里 キロメートル",
    "in": "inch inches 英寸 インチ",
    "ft": "foot feet 英尺 フィート",
    "yd": "yard",
    "mi": "mile 英里 マイル",
    "mg": "milligram 毫克 ミリグラム",
    "g": "gram 克 グラム",
    "kg": "kilogram kilo 千克 公斤 キログラム",
    "oz": "ounce",
    "lb": "pound 磅 ポンド",
    "ton": "tonne 吨 噸 トン",
    "ml": "milliliter millilitre 毫升 ミリリットル",
    "l": "liter litre 升 公升 リットル",
    "gal": "gallon",
    "quart": "qt",
    "pint": "pt",
    "cup": "",
    "ms": "millisecond",
    "s": "sec second 秒",
    "min": "minute 分钟 分鐘 分",
    "h": "hr hour 小时 小時 个小时 個小時 时 時間",
    "day": "天 日",
    "week": "周 星期 个星期 週",
    "month": "月 个月 個月 か月 ヶ月 カ月",
    "year": "yr 年",
    "dollar": "usd 元 块钱 美元 円 ドル",
    "cent": "角 美分 セント",
    "euro": "eur 欧元 ユーロ",
    "degree": "deg",
    "radian": "rad",
    "celsius": "",
    "fahrenheit": "",
    "j": "joule",
    "kj": "kilojoule",
    "w": "watt",
    "kw": "kilowatt",
    "hz": "hertz",
    "khz": "kilohertz",
    "pa": "pascal",
    "kpa": "kilopascal",
}
UNITS = {spelling: unit for unit, others in SPELLINGS.items() for spelling in (unit, *others.split())}
CJK_UNIT = "|".join(sorted((unit for unit in UNITS if not unit.isascii()), key=len, reverse=True))
POWERS = {"square": "2", "sq": "2", "平方": "2", "squared": "2", "cubic": "3", "立方": "3", "cubed": "3"}
REWRITES = [
    (r"\\(?:text\w*|mathrm|mbox)\b|\\[ ,;!)]|[{}~$]", " "),
    (r"\^ *\\circ|°", " degree "),
    (r"degrees? +(?:c|celsius)\b", "celsius"),
    (r"degrees? +(?:f|fahrenheit)\b", "fahrenheit"),
    (r"\bmph\b", "mi/h"),
    (r"\b(?:kph|kmh)\b", "km/h"),
    (r"\bin (?=[a-z])", "within "),  # "5 in total"
]
FACTOR = re.compile(
    rf" *(?:[/每毎]|per )? *(?:(square|sq|cubic|平方|立方)\.? ?)?([a-z]+|{CJK_UNIT})(?: *\^ *(\d)| (squared|cubed))?"
)
LAST_DIGIT = re.compile(r"(?<![\^\d])(?<!\^\{)(?<!\^-)\d+\}*(?: ?\\pi)?|\\pi")


def unit_of(expression: str) -> list[str]:
    """The known unit of an expression, as factors: `["km", "h"]` for `5 km/h`. Empty if there is none."""
    expression = re.sub(r"10\^\{-?\d+\}", "10", expression)
    end = max((digits.end() for digits in LAST_DIGIT.finditer(expression)), default=len(expression))
    if re.search("[A-Za-z]", re.sub(r"\\[A-Za-z]+", "", expression[:end].rpartition("=")[2])):
        return []  # the letters of 2m + 3s are variables
    currency = {"$": ["dollar"], "€": ["euro"]}.get(expression.lstrip("\\")[:1], [])
    return currency or leading_unit(expression[end:])


def leading_unit(text: str) -> list[str]:
    """The known unit with which a text begins."""
    text = text[:80].lower()
    for pattern, replacement in REWRITES:
        text = re.sub(pattern, replacement, text)
    factors: list[str] = []
    position = 0
    while factor := FACTOR.match(text, position):
        prefix, word, exponent, suffix = factor.groups()
        unit = UNITS.get(word) or UNITS.get(word.removesuffix("s"))
        if unit is None or (not factors and factor[0].lstrip().startswith(("/", "per "))):
            break
        factors.append(unit + (exponent or POWERS.get(prefix or suffix, "")))
        position = factor.end()
    return factors


def are_in_conflict(one: tuple[str, ...], other: tuple[str, ...]) -> bool:
    """Whether two units differ. Either may omit its end: "dollars" agrees with "dollars per day"."""
    return any(first != second for first, second in zip(one, other, strict=False))
