"""The answer to a command with the `--flags` of TRL, transformers or LLaMA-Factory: what to write for each flag, and
the whole command in our terms."""

from __future__ import annotations

import itertools
import re
import shlex
from typing import NamedTuple

from rlhf_cli.config.hints.advice import (
    UNKNOWN,
    Advice,
    as_boolean,
    as_list,
    command_named,
    is_typo,
    unneeded,
    unsupported,
)
from rlhf_cli.config.hints.lookup import advise, listed, normalized, stages_with
from rlhf_cli.config.hints.messages import described, positional, spelled
from rlhf_cli.config.hints.names import MODEL_NAMES
from rlhf_cli.config.hints.values import ADAPTER_NAMES, BASE_NAMES
from rlhf_cli.config.recipes import options
from rlhf_cli.config.spelling import canonical
from rlhf_cli.options.schema import STAGES

OWN_FLAGS = {"dry_run": "--dry-run", "multirun": "--multirun", "sweep": "--multirun", "help": "--help"}
ASSIGNMENT = re.compile(r"[+~]*([A-Za-z_][\w.-]*)=")
NEGATIVE_NUMBER = re.compile(r"-\.?\d")


class Argument(NamedTuple):
    """name: a flag with its dashes, a key, or an argument that is neither; value: None if it has none."""

    name: str
    value: str | None


def is_flag(word: str) -> bool:
    return word.startswith("-") and not NEGATIVE_NUMBER.match(word)


def parse(command: str, words: list[str]) -> list[Argument]:
    """Read `--flag=value`, `--flag value ...`, `--flag` and `key=value`. Several values become a list, `[a,b]`."""
    groups: list[list[str]] = []
    for word in words:
        last = groups[-1] if groups else [""]
        takes_value = is_flag(last[0]) and "=" not in last[0]
        if takes_value and not is_flag(word) and not _is_assignment(command, word, follows_flag=len(last) == 1):
            last.append(word)
        else:
            groups.append([word])
    parsed = []
    for first, *values in groups:
        name, equals, value = first.partition("=")
        if len(values) > 1:
            parsed.append(Argument(name, f"[{','.join(values)}]"))
        else:
            parsed.append(Argument(name, value if equals else next(iter(values), None)))
    return parsed


def _is_assignment(command: str, word: str, follows_flag: bool) -> bool:
    """Directly after a flag, only keys in our form count: `--output_dir lr=1e-4` gives the flag a value."""
    assignment = ASSIGNMENT.match(word)
    if assignment is None:
        return False
    key = assignment[1]
    is_ours = "." in key or key in command_named(command).groups or _is_accepted(command, key, None)
    return is_ours or not follows_flag


def _advice(command: str, argument: Argument, given: dict[str, str | None]) -> Advice:
    name, value = argument
    key = normalized(name)
    if value is None and not is_flag(name):
        return positional(command, name) or Advice(note="not of the form key=value", is_lost=True)
    if _is_accepted(command, key, value) and value is not None and key not in command_named(command).options:
        return Advice({key: value})
    if advice := advise(command, name, given, is_flag(name)):
        return advice
    if key.startswith("no_") and as_boolean(value):  # transformers turns a boolean off with --no_NAME
        positive = key.removeprefix("no_")
        if advice := advise(command, positive, given | {positive: "false"}, is_flag=True):
            return advice
    if stages := stages_with(name):
        return unsupported(f"it belongs to {listed(stages)}")
    return Advice(note="no known equivalent", is_lost=True)


def _is_accepted(command: str, key: str, value: str | None) -> bool:
    """Whether `key=value` is fine as far as its name shows."""
    known = command_named(command)
    if command not in STAGES:
        return key in known.options
    if key in known.groups:
        return value in options(key, STAGES[command])
    name = canonical(STAGES[command], key)
    return key == "conf" or any(f"{name}.".startswith(f"{option}.") for option in known.options)


def _own_flag(command: str, argument: Argument) -> str | None:
    """The flag of ours that this one misspells."""
    if command not in STAGES or not is_flag(argument.name) or argument.value is not None:
        return None
    key = normalized(argument.name)
    return next((flag for name, flag in OWN_FLAGS.items() if key == name or is_typo(key, name)), None)


def explain(command: str, words: list[str], known_flags: list[str]) -> list[str]:
    """Return the lines of the error for a command with unknown flags.

    Args:
        command: A stage or "chat".
        words: Its arguments, without the flags that it knows.
        known_flags: Those flags.
    """
    answers, own = _translate(command, parse(command, words))
    answers = _without_contradictions(answers)
    return [
        f"error: `rlhf {command}` takes options as key=value, not as flags; nothing was started",
        *_table(answers),
        *_whole_command(command, answers, [*known_flags, *own]),
        *_alias_note(command, answers),
    ]


def _translate(command: str, arguments: list[Argument]) -> tuple[dict[str, Advice], list[str]]:
    """Return advice for each argument that must change, and the arguments to copy into the corrected command."""
    is_chat = command == "chat"
    given = dict(arguments)
    has_adapter = any(normalized(name) in ADAPTER_NAMES for name in given)
    answers: dict[str, Advice] = {}
    own: list[str] = []
    for argument in arguments:
        name, value = argument
        if flag := _own_flag(command, argument):
            answers[name] = Advice(note=f"did you mean {flag}?")
            own.append(flag)
        elif is_chat and not is_flag(name) and value is None:
            own.append(name)
        elif is_chat and normalized(name) in BASE_NAMES and has_adapter:
            answers[name] = unneeded("the adapter names its base model")
        elif is_chat and normalized(name) in MODEL_NAMES.split() and value:
            answers[name] = Advice(note="name the model without a key")
            own[:0] = as_list(value)
        elif not is_flag(name) and value is not None and _is_accepted(command, name.lstrip("+"), value):
            own.append(f"{name}={value}")
        else:
            answers[name] = spelled(command, _advice(command, argument, given), given, name_both=False)
    return answers, own


def _alias_note(command: str, answers: dict[str, Advice]) -> list[str]:
    """Return a line about the alias of the stage's section, if the advice names one of its options."""
    stage = STAGES.get(command)
    if stage is None or not stage.alias:
        return []
    if any(key.startswith(f"{stage.stage}.") for advice in answers.values() for key in advice.settings):
        return [f"`rlhf {command}` takes {stage.stage}.* also as {stage.alias}.*"]
    return []


def _without_contradictions(answers: dict[str, Advice]) -> dict[str, Advice]:
    """Where arguments give one option different values, the user has to choose."""
    result = dict(answers)
    for (name, advice), (other, other_advice) in itertools.permutations(answers.items(), 2):
        for key, value in advice.complete_settings.items():
            if other_advice.complete_settings.get(key, value) != value:
                settings = {**result[name].settings, key: UNKNOWN}
                result[name] = Advice(settings, f"{value} by this argument, but {other} gives it another value")
    return result


def _table(answers: dict[str, Advice]) -> list[str]:
    """A line for each argument; those that can simply be dropped share one."""
    dropped = [name for name, advice in answers.items() if advice == unneeded()]
    lines = [f"  {name}: {described(advice)}" for name, advice in answers.items() if name not in dropped]
    return [*lines, f"  {', '.join(dropped)}: not needed"] if dropped else lines


def _whole_command(command: str, answers: dict[str, Advice], own: list[str]) -> list[str]:
    """The command to paste. What the user wrote in our terms wins over a translation."""
    settings: dict[str, str] = {}
    for advice in answers.values():
        settings |= advice.complete_settings
    is_useful = any("=" not in word for word in own) if command == "chat" else bool(settings)
    if not is_useful:
        return [f"`rlhf {command} --help` shows the options and flags."]
    if command in STAGES:
        taken = {canonical(STAGES[command], word.lstrip("+").partition("=")[0]) for word in own}
        settings = {key: value for key, value in settings.items() if canonical(STAGES[command], key) not in taken}
    words = [*own, *(f"{key}={value}" for key, value in settings.items())]
    missing = [
        name for name, advice in answers.items() if advice.is_lost or advice.settings != advice.complete_settings
    ]
    without = f", without {', '.join(missing)}" if missing else ""
    return [f"As one command{without} (other options keep rlhf's defaults):", f"  rlhf {command} {shlex.join(words)}"]
