"""Compare clock times, which math-verify would read as ratios."""

from __future__ import annotations

import re
from math import gcd
from typing import NamedTuple

MARKUP = re.compile(r"\\(?:text\w*|mathrm|mbox)\b|\\[!,;: ()]|[{}~$]")
TIME = re.compile(
    r"(?<![\d.:])([01]?\d|2[0-4])(?: *: *([0-5]\d)(?::([0-5]\d))?(?!\.?\d|:))?"
    r"(?: *(?:([ap])\.? ?m\b\.?|in the (morning|afternoon|evening)|(o'clock)))?",
    re.IGNORECASE,
)


class Time(NamedTuple):
    hour: int
    minute: int
    second: int
    half: str  # "a" for a.m., "p" for p.m., or empty
    may_be_ratio: bool  # 3:10 may, while 4:30, 3:05 and 3:10 p.m. may not

    @property
    def hour_of_day(self) -> int:
        return self.hour % 12 + 12 * (self.half == "p") if self.half else self.hour % 24


def as_time(text: str) -> Time | None:
    """The time that an expression is, if any."""
    text = " ".join(MARKUP.sub(" ", text).split()).removesuffix(".")
    text = re.sub(r"(?i)\b(?:12(?::00)? )?noon\b", "12 pm", text)
    text = re.sub(r"(?i)\b(?:12(?::00)? )?midnight\b", "12 am", text)
    text = re.sub(r"(?i)(?<=\d)\.(?=\d\d ?[ap]\.?m\b)", ":", text)
    match = TIME.fullmatch(text)
    if match is None or not any(match.groups()[1:]):
        return None
    hour, minute, second, letter, daytime, oclock = match.groups()
    half = (letter or "").lower()
    if daytime:
        half = "a" if daytime.lower() == "morning" else "p"
    is_bare = not (half or second or oclock or hour.startswith("0") or minute.startswith("0"))
    may_be_ratio = is_bare and gcd(int(hour), int(minute)) == 1
    return Time(int(hour), int(minute or 0), int(second or 0), half, may_be_ratio)


def are_same_time(one: Time, other: Time) -> bool:
    """Whether two times agree. Like a unit, a.m. or p.m. may be omitted."""
    if (one.minute, one.second) != (other.minute, other.second):
        return False
    is_omitted = bool(one.half) != bool(other.half)
    return one.hour_of_day == other.hour_of_day or (is_omitted and one.hour == other.hour)
