"""Read the label that marks a response as desirable or undesirable, for SFT and KTO."""

from __future__ import annotations

import re
from typing import Any

KTO_TAG = "kto_tag"  # LLaMA-Factory's name for such a label
WHOLE_NUMBER = re.compile(r"([+-]?[0-9]{1,30})[.,]00?")  # as pandas and spreadsheets write it
SPREADSHEET_ERROR = re.compile(r"#(N/A|NV|NULL!|DIV/0!|VALUE!|REF!|NAME\?|NUM!|SPILL!|CALC!|ERROR!)")
MISSING = {"nan", "na", "n/a", "<na>", "null", "none", "-", "?"}
# Not -1: it also marks unlabeled rows, and beside it 0 may mean neutral.
GOOD = ("true", "1", "yes", "good", "desirable", "positive", "up", "thumbs_up", "👍")
BAD = ("false", "0", "no", "bad", "undesirable", "negative", "down", "thumbs_down", "👎")
VERDICTS = dict.fromkeys(GOOD, True) | dict.fromkeys(BAD, False)
KNOWN = ", ".join(f"{good} or {bad}" for good, bad in zip(GOOD, BAD, strict=True))


def read_label(value: Any) -> str:
    """Return a label as `VERDICTS` would spell it; "" if it is missing."""
    text = "_".join(str(value).lower().split())
    if number := WHOLE_NUMBER.fullmatch(text):
        return number[1]
    return "" if text in MISSING or SPREADSHEET_ERROR.fullmatch(text.upper()) else text
