"""The filters, order and page number of a view, which are all in its URL.

The URL's parameters are `split` (`training` or `held-out`), `iteration` (`7`, `10-20` or `10-`), `text`, `prompt_text`,
`prompt`, `policy`, `source`, `min_score`, `max_score`, `ending` and `sort`. A group is shown if one of its responses
matches them all.
"""

from __future__ import annotations

import math
import re
from dataclasses import dataclass, fields, replace
from urllib.parse import parse_qsl, urlencode

from rlhf_cli.errors import ConfigError, Problem

TRAINING = "training"
HELD_OUT = "held-out"
SORTS = {
    "newest": "newest first",
    "oldest": "oldest first",
    "highest": "highest score",
    "lowest": "lowest score",
    "spread": "widest score range",
}
ITERATIONS = re.compile(r"([0-9]{1,9})|([0-9]{0,9}) *- *([0-9]{0,9})")
LAST_ITERATION = 10**9


@dataclass(frozen=True)
class View:
    """The parameters of a URL, as they were typed. An empty filter is not applied."""

    split: str = TRAINING
    prompt: str = ""
    policy: str = ""
    iteration: str = ""
    text: str = ""
    prompt_text: str = ""
    source: str = ""
    min_score: str = ""
    max_score: str = ""
    ending: str = ""
    sort: str = "newest"
    page: str = "1"

    @property
    def iterations(self) -> tuple[int, int]:
        """The first and the last iteration to show."""
        match = ITERATIONS.fullmatch(self.iteration.strip() or "-")
        assert match is not None
        return int(match[1] or match[2] or 0), int(match[1] or match[3] or LAST_ITERATION)

    @property
    def filters_responses(self) -> bool:
        """Whether a filter other than the iteration, the policy and the followed prompt is set."""
        return any((self.text, self.prompt_text, self.min_score, self.max_score, self.ending))

    def url(self, **changes: object) -> str:
        """The relative URL of this view with some changes; of its first page, unless they name another."""
        view = replace(self, **{name: str(value) for name, value in ({"page": 1} | changes).items()})
        values = {field.name: value for field in fields(view) if (value := getattr(view, field.name)) != field.default}
        return f"./?{urlencode(values)}" if values else "./"

    def check(self) -> None:
        """Raise ConfigError with all invalid parameters."""
        problems = []
        for name, allowed in (("split", (TRAINING, HELD_OUT)), ("sort", tuple(SORTS))):
            if getattr(self, name) not in allowed:
                problems.append(Problem(name, f"got {getattr(self, name)!r}; allowed: {', '.join(allowed)}"))
        if not ITERATIONS.fullmatch(self.iteration.strip() or "-") or self.iterations[0] > self.iterations[1]:
            problems.append(Problem("iteration", f"got {self.iteration!r}; give a number, or a range such as 10-20"))
        for name, value in (("min_score", self.min_score), ("max_score", self.max_score)):
            if value and not _is_number(value):
                problems.append(Problem(name, f"got {value!r}; give a number such as -0.5"))
        if not re.fullmatch(r"[1-9][0-9]{0,8}", self.page):
            problems.append(Problem("page", f"got {self.page!r}; give a number from 1"))
        if problems:
            raise ConfigError(problems)


def read_view(query: str) -> View:
    """The unchecked view of a query string. Raises ConfigError for an unknown parameter."""
    given = dict(parse_qsl(query))
    known = [field.name for field in fields(View)]
    if unknown := [name for name in given if name not in known]:
        raise ConfigError([Problem(name, f"unknown parameter; allowed: {', '.join(known)}") for name in unknown])
    return View(**given)


def _is_number(text: str) -> bool:
    try:
        return math.isfinite(float(text))
    except ValueError:
        return False
