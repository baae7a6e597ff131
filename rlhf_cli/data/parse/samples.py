"""Read what is known about a generated response from the columns of its row: its ending, and whether it is correct."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from rlhf_cli.data.rows import PROMPT_ROW

ENDING = "ending"
ENDINGS = "endings"  # of the responses of a ranking, or of the chosen and the rejected one
CORRECT = "correct"
PROBLEM_NUMBER = "problem_number"  # beside each verdict on a response to a prompt
CUT = "length"
UNFINISHED = (CUT, "turns", "crash")  # see `sample.Ending`
# The values of `correct` as text, which they are in a table, and why SFT skips the row.
VERDICTS = {"true": None, "false": "incorrect response", **dict.fromkeys(("none", ""), "response without a verdict")}

Columns = Mapping[str, Any]


def unfinished_ending(columns: Columns) -> str | None:
    """Return the ending of a row's only response, unless it is finished or the column means something else."""
    ending = columns.get(ENDING)
    if ending == CUT or (ending in UNFINISHED and PROMPT_ROW in columns):  # a story may end in a crash, too
        return str(ending)
    return None


def unfinished_endings(columns: Columns, count: int) -> list[str | None]:
    """Return `unfinished_ending` for each of a row's `count` responses."""
    if count == 1:
        return [unfinished_ending(columns)]
    endings = columns.get(ENDINGS)
    if not isinstance(endings, list) or len(endings) != count:
        return [None] * count
    return [ending if ending in UNFINISHED else None for ending in endings]


def endings_column(endings: Sequence[str | None]) -> dict[str, list[str | None]]:
    """Return the column from which `unfinished_endings` reads these; none if all responses are finished."""
    return {ENDINGS: list(endings)} if any(endings) else {}


def has_verdict(columns: Columns) -> bool:
    """Whether the column `correct` is a verifier's. Without a score, it may be the answer to a question."""
    return "score" in columns and CORRECT in columns and str(columns[CORRECT]).lower() in VERDICTS


def failed_verdict(columns: Columns) -> str | None:
    """Return why a scored response does not count as correct, in words that can be counted."""
    return VERDICTS[str(columns[CORRECT]).lower()] if has_verdict(columns) else None


def is_sample(columns: Columns) -> bool:
    """Whether a row is one of the responses that were generated for a problem."""
    return PROMPT_ROW in columns or has_verdict(columns)
