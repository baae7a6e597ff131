"""From the words of a sweep to the words of each of its runs."""

from __future__ import annotations

import itertools
import os
import re
from collections.abc import Collection
from typing import NamedTuple

from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.core.override_parser.types import Override
from hydra.errors import HydraException

from rlhf_cli.common.notices import notify
from rlhf_cli.common.secrets import masked_word
from rlhf_cli.errors import ConfigError, Problem
from rlhf_cli.options.schema.bare_paths import NEEDS_QUOTES, quote_paths

PARALLEL = "sweep.parallel"


class Combination(NamedTuple):
    """One run of a sweep.

    Attributes:
        words: The command line of the same run started alone.
        swept: `key=value` for each swept word, with the value as Hydra prints it.
        varying: Those of `swept` that differ between the runs, including those of earlier commands.
    """

    words: list[str]
    swept: list[str]
    varying: list[str]

    @property
    def label(self) -> str:
        return " ".join(map(masked_word, self.varying))


class SweepWord(NamedTuple):
    """word: for the run's command line; name: for its label and directory, or None if the word is not swept."""

    word: str
    name: str | None = None


def num_parallel(words: list[str]) -> int:
    """The value of sweep.parallel: how many runs may run at the same time."""
    count = 1
    for word in filter(_is_for_sweep, words):
        key, _, text = word.lstrip("+").partition("=")
        if key != PARALLEL:
            raise ConfigError(Problem(key, f"is not an option; a sweep has only {PARALLEL}"))
        if not (text.isdecimal() and int(text) > 0):
            raise ConfigError(Problem(key, f"got {text!r}; allowed: the number of runs at a time, at least 1"))
        count = int(text)
    return count


def combinations(words: list[str], swept_keys: Collection[str] = ()) -> list[Combination]:
    """Every combination of the swept values. The words keep their order, because later ones override earlier ones.

    Args:
        swept_keys: These name the runs even if they have only one value.
    """
    words = [word for word in words if not _is_for_sweep(word)]
    axes: list[list[SweepWord]] = []
    varies: list[bool] = []
    problems: list[Problem] = []
    for index, word in enumerate(words):
        try:
            choices = _choices(word)
        except ConfigError as error:
            problems += error.problems
            continue
        later = [other for other in words[index + 1 :] if _replaces(other, word)]
        if len(choices) > 1 and later:
            notify("sweep", f"{word} is not swept, because {later[-1]} comes after it")
            continue
        key, _, text = word.partition("=")
        was_swept = key.lstrip("+") in swept_keys and not later
        if was_swept and choices[0].name is None:
            choices = [SweepWord(word, _choices(f"{key}=choice({text})")[0].name)]
        axes.append(choices)
        varies.append(was_swept or len({choice.name for choice in choices}) > 1)
    if problems:
        raise ConfigError(problems)
    return [
        Combination(
            [choice.word for choice in chosen],
            [choice.name for choice in chosen if choice.name],
            [choice.name for choice in itertools.compress(chosen, varies) if choice.name],
        )
        for chosen in itertools.product(*axes)
    ]


def _is_for_sweep(word: str) -> bool:
    return word.lstrip("+").startswith("sweep.")


def _replaces(later: str, earlier: str) -> bool:
    """Whether a word leaves nothing of an earlier one. Mappings are merged, and a second recipe is an error."""
    key, _, text = earlier.lstrip("+").partition("=")
    later_key, _, later_text = later.lstrip("+").partition("=")
    return key == later_key != "conf" and not any(re.match(r"(choice\()?\{", value) for value in (text, later_text))


def _choices(word: str) -> list[SweepWord]:
    """The values of one word. What is not a sweep stays as typed, and is checked when the config is composed."""
    key, _, text = word.partition("=")
    if key.startswith("-") or (key == "conf" and os.path.isfile(os.path.expanduser(text))):
        return [SweepWord(word)]
    override = _parsed(text)
    if override is None and (key == "conf" or _lists_paths(text)):
        override = _parsed(quote_paths(text))
    if override is None or not override.is_sweep_override():
        return [SweepWord(word)]
    name = key.lstrip("+")
    try:
        printed = list(override.sweep_string_iterator())
    except HydraException:  # interval() and glob()
        raise ConfigError(Problem(name, f"{text} cannot be swept; allowed: a,b, choice(a,b) or range(1,4)")) from None
    if not printed:
        raise ConfigError(Problem(name, f"{text} has no values; give at least one"))
    typed = _as_typed(text, printed)
    if key == "conf":  # a file name, which is not read in Hydra's grammar
        typed = [_unquoted(value) for value in typed]
        printed = typed
    return [SweepWord(f"{key}={value}", f"{name}={shown}") for value, shown in zip(typed, printed, strict=True)]


def _parsed(text: str) -> Override | None:
    try:
        return OverridesParser.create().parse_override(f"key={text}")
    except HydraException:
        return None


def _unquoted(text: str) -> str:
    override = _parsed(text)
    value = override.value() if override else None
    return value if isinstance(value, str) else text


def _lists_paths(text: str) -> bool:
    """Whether a value that Hydra cannot read is a sweep over paths, as opposed to a text such as `a=1,b=2`."""
    if text.startswith(("[", "{", "choice(")):
        return True
    unreadable = [piece.strip() for piece in text.split(",") if NEEDS_QUOTES.search(piece)]
    are_paths = all("/" in piece.partition("=")[0] or os.path.exists(piece) for piece in unreadable)
    return are_paths and "://" not in text and not os.path.exists(os.path.expanduser(text))


def _as_typed(text: str, printed: list[str]) -> list[str]:
    """The values of `a,b` or `choice(a,b)` as the user typed them, and `printed` for other sweeps.

    Hydra prints 1.10 as 1.1 and [a, b] as [a,b], which are other values for a group and for a text option.
    """
    inner = text[len("choice(") : -1] if text.startswith("choice(") else text
    typed: list[str] = []
    reprinted: list[str] = []
    pending: list[str] = []
    for piece in re.findall(r"((?:\\.|[^,])*),", f"{inner},", flags=re.DOTALL):
        pending.append(piece)
        value = ",".join(pending).strip()
        override = _parsed(value) or _parsed(quote_paths(value))
        if override and not override.is_sweep_override():
            typed.append(value)
            reprinted.append(override.get_value_element_as_str())
            pending = []
    return typed if reprinted == printed else printed
