"""The question that a hint answers (`Request`), and its answer (`Advice`)."""

from __future__ import annotations

import dataclasses
import json
import shlex
from collections.abc import Mapping
from functools import cache
from typing import Any, NamedTuple

import yaml

from rlhf_cli.config.applicable import applicable_options
from rlhf_cli.config.recipes import default_choices
from rlhf_cli.options.schema import STAGES, ChatConfig, known_keys
from rlhf_cli.options.schema.options import FromEnv, collect, describe_type, nested

UNKNOWN = "..."  # in a suggested value: the user has to fill this in
BOOLEANS = dict.fromkeys(("true", "yes", "on", "1"), True) | dict.fromkeys(("false", "no", "off", "0"), False)


class Advice(NamedTuple):
    """settings: options and config groups to set instead, with their values as text; note: what else to know;
    is_typo: the settings only correct the spelling; is_lost: rlhf cannot do what was asked for."""

    settings: Mapping[str, str] = {}
    note: str = ""
    is_typo: bool = False
    is_lost: bool = False

    @property
    def complete_settings(self) -> dict[str, str]:
        """The settings whose values are known."""
        return {key: value for key, value in self.settings.items() if UNKNOWN not in value}


def unsupported(note: str = "") -> Advice:
    return Advice(note=f"no equivalent; {note}" if note else "no equivalent", is_lost=True)


def unneeded(note: str = "") -> Advice:
    return Advice(note=f"not needed: {note}" if note else "not needed")


class Command(NamedTuple):
    """A stage or `chat`. options: those that it can use, by full key; groups: the names of its config groups."""

    name: str
    config: type
    options: Mapping[str, dataclasses.Field[Any]]
    groups: tuple[str, ...]

    def first(self, *keys: str) -> str | None:
        """The first of these options that the command has."""
        return next((key for key in keys if key in self.options), None)

    def assign(self, key: str, value: str | None, note: str = "") -> Advice:
        """Advice to set an option to the user's value, or to one that it allows if the user's does not fit."""
        field = self.options[key]
        kind = str(field.type)
        if field.type is bool and as_boolean(value) is not None:
            value = as_text(as_boolean(value))
        if value is None:
            return Advice({key: UNKNOWN}, note)
        is_list = kind.startswith("list[") or ("list[" in kind and "," in value)
        if is_list and not value.startswith("["):
            value = f"[{value}]"
        elif "list[" not in kind and value.startswith("[") and len(as_list(value)) == 1:
            value = as_list(value)[0]
        if field.type in (str, str | None):
            is_verbatim = value and self.name == "chat"  # it would keep the quotes
            return Advice({key: value if is_verbatim else as_string(value)}, note)
        if self._fits(key, value):
            return Advice({key: value}, note)
        allowed = f"allowed: {describe_type(field.type, field.metadata['limits'])}"
        return Advice({key: UNKNOWN}, f"{note}; {allowed}" if note else allowed)

    def _fits(self, key: str, text: str) -> bool:
        try:
            value = yaml.safe_load(text)
        except yaml.YAMLError, ValueError, RecursionError:  # ValueError: a date that does not exist
            value = text
        _, unfit, _ = collect(self.config, nested(self.config, {key: value}))
        return not unfit


@cache
def command_named(name: str) -> Command:
    if name == "chat":
        return Command(name, ChatConfig, known_keys(ChatConfig), ())
    stage = STAGES[name]
    return Command(name, stage.config, applicable_options(stage), tuple(default_choices(stage)))


class Request(NamedTuple):
    """One name that a command does not know, among the other arguments.

    name: in lower case, with underscores for dashes; value: None for a flag without one; given: all arguments by such
    names; is_flag: it was written as `--name`, which suggests that it has its meaning in TRL.
    """

    command: Command
    name: str
    value: str | None
    given: Mapping[str, str | None]
    is_flag: bool = False

    @property
    def is_on(self) -> bool:
        return as_boolean(self.value) is not False

    def is_set(self, *names: str) -> bool:
        """Whether one of these boolean arguments was given as true."""
        return any(as_boolean(self.given[name]) for name in names if name in self.given)

    def text(self, *names: str) -> str | None:
        """The value of the first of these arguments that was given."""
        return next((self.given[name] for name in names if self.given.get(name)), None)

    def integer(self, *names: str) -> int | None:
        """The same, if it is a positive integer."""
        return as_count(self.text(*names))


def as_boolean(text: str | None) -> bool | None:
    """True for a flag without a value, and None for a value that is not a boolean."""
    return True if text is None else BOOLEANS.get(text.lower())


def as_number(text: str | None) -> float | None:
    try:
        return float(text or "")
    except ValueError:
        return None


def as_count(text: str | None) -> int | None:
    number = as_number(text)
    return int(number) if number and number > 0 and number.is_integer() else None


def as_list(text: str | None) -> list[str]:
    """The entries of `a`, `a,b` or `[a, b]`."""
    entries = [entry.strip(" '\"") for entry in (text or "").strip("[]").split(",")]
    return [entry for entry in entries if entry]


def as_string(text: str | None) -> str:
    """The value for a string option: quoted if Hydra would read a number, a boolean or a sweep."""
    if not text:
        return UNKNOWN
    needs_quotes = as_number(text) is not None or text.lower() in ("true", "false") or "," in text
    return json.dumps(text, ensure_ascii=False) if needs_quotes else text


def as_text(value: Any) -> str:
    """A value of a YAML file as it would be typed."""
    if isinstance(value, list | tuple):
        return f"[{','.join(map(as_text, value))}]"
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{key}: {as_text(entry)}" for key, entry in value.items()) + "}"
    if value is None or isinstance(value, bool):
        return {None: "null", True: "true", False: "false"}[value]
    return value.written if isinstance(value, FromEnv) else str(value)  # never the content of a variable


def arguments(settings: Mapping[str, str]) -> str:
    """Settings as they are typed in a shell."""
    return shlex.join(f"{key}={value}" for key, value in settings.items())


def is_typo(typed: str, name: str) -> bool:
    """Whether the names differ by one letter, or by one in each word. min and max, or local and global, do not."""
    typed_words = typed.split("_")
    words = name.split("_")
    if len(typed_words) != len(words):
        return _differ_by_a_letter(typed, name)
    different = [(first, second) for first, second in zip(typed_words, words, strict=True) if first != second]
    return bool(different) and all(_differ_by_a_letter(first, second) for first, second in different)


def _differ_by_a_letter(typed: str, name: str) -> bool:
    """One letter is wrong, missing or extra, or two neighbors are swapped."""
    if len(typed) == len(name):
        wrong = [index for index, (first, second) in enumerate(zip(typed, name, strict=True)) if first != second]
        is_swap = len(wrong) == 2 and wrong[1] == wrong[0] + 1 and sorted(typed) == sorted(name)
        return is_swap or (len(wrong) == 1 and len(name) > 3)
    shorter, longer = sorted((typed, name), key=len)
    return len(shorter) > 1 and any(longer[:index] + longer[index + 1 :] == shorter for index in range(len(longer)))
