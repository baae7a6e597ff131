"""The text of errors about keys, flags, choices of config groups and arguments that are not of the form key=value."""

from __future__ import annotations

import re
from pathlib import PurePath

from rlhf_cli.config.hints.lookup import Hint, find, is_typo, options_of, stages_with
from rlhf_cli.config.recipes import options, recipes, wrong_choice
from rlhf_cli.config.spelling import aliased, canonical
from rlhf_cli.errors import Problem
from rlhf_cli.options.schema import STAGES
from rlhf_cli.options.schema.removed import removal_of

OTHER_TOOLS = '"Options of other tools" in the manual'
DATA_SUFFIXES = (".jsonl", ".json", ".csv", ".tsv", ".txt", ".parquet", ".arrow", ".xlsx", ".gz")
MAX_STAGES = 6  # a longer list of the stages that have an option helps nobody
HYDRA_PLUGIN = re.compile(r"hydra[./](launcher|sweeper)\b")
NO_PLUGINS = (
    "Hydra's launchers and sweepers are not used. -m sweeps over a grid, sweep.parallel=N runs N at a time, and"
    " launch=slurm starts the ranks inside a Slurm job. A search, such as Optuna's, can call rlhf_cli.api"
)
OWN_FLAGS = {"dry_run": "--dry-run", "multirun": "--multirun", "sweep": "--multirun", "help": "--help"}


def _described(command: str, key: str, hint: Hint) -> str:
    """Return a hint as text. It has the names of the stage's help, unless the key has their other spelling."""
    stage = STAGES.get(command)
    names = " or ".join(aliased(stage, name) if stage and aliased(stage, key) == key else name for name in hint.options)
    return hint.note or (f"use {names}" if hint.is_known else f"did you mean {names}?")


def unknown_option(command: str, key: str, value: str | None = None) -> str:
    """Return the problem with a key that a stage or `chat` lacks. Pass no `value` of a file, which may hold secrets."""
    if HYDRA_PLUGIN.match(key):
        return NO_PLUGINS
    name = canonical(STAGES[command], key) if command in STAGES else key
    if removal := removal_of(name):
        return removal
    wrong = f"is not an option of `rlhf {command}`"
    got = "" if value is None else f" (got {value})"
    known = options_of(command)
    if (entry := re.match(r"([\w.]+?)(\.\d+\b|\[\d+\])", name)) and entry[1] in known:
        return f"{wrong}; set all of {entry[1]}, since only a list on the command line takes an index"
    if hint := find(command, key):
        return f"{wrong}; {_described(command, key, hint)}{f' (see {OTHER_TOOLS})' if hint.is_known else got}"
    if example := next((option for option in known if option.startswith(f"{name}.")), None):
        return f"is a section; set one of its options, e.g. {key}{example.removeprefix(name)}=...{got}"
    if 0 < len(stages := stages_with(key)) <= MAX_STAGES:
        return f"{wrong}; it belongs to {', '.join(f'`rlhf {stage}`' for stage in stages)}{got}"
    if command in STAGES and any(option.startswith(f"{name.partition('.')[0]}.") for option in known):
        return f"{wrong}; see `rlhf {command} --help {key.partition('.')[0]}`{got}"
    return f"{wrong}; see `rlhf {command} {'--help-all' if command in STAGES else '--help'}`{got}"


def is_flag(word: str) -> bool:
    return word.startswith("-") and not re.match(r"-\.?\d", word)


def unknown_flags(command: str, words: list[str]) -> list[Problem]:
    """Return the problems with the flags among these words, without their values, which may be secrets."""
    problems = [Problem("", f"`rlhf {command}` takes options as key=value, not as flags; see {OTHER_TOOLS}")]
    for flag in dict.fromkeys(word.partition("=")[0] for word in words if is_flag(word)):
        key = flag.lstrip("-").replace("-", "_")
        own = [ours for name, ours in OWN_FLAGS.items() if command in STAGES and (key == name or is_typo(key, name))]
        hint = Hint(tuple(own)) if own else find(command, flag)
        if key in options_of(command):
            hint = Hint(note=f"write {key}=VALUE")
        problems.append(Problem(flag, _described(command, key, hint) if hint else "unknown option"))
    return problems


def unknown_choice(command: str, group: str, choice: str) -> str | None:
    """The problem with `group=choice`, or None. Users often give a group the value of one of its options."""
    stage = STAGES[command]
    allowed = options(group, stage)
    if choice in allowed:
        return None
    is_misspelled = any(is_typo(choice, name) for name in allowed) and not any(map(str.isdigit, choice))
    hint = None if is_misspelled else find(command, group)
    if hint is None or not hint.is_known or hint.options in ((), (group,)):
        return wrong_choice(stage, group, choice)
    return f"has no option {choice!r}; allowed: {', '.join(allowed)}; or set {hint.options[0]}"


def key_for(command: str, word: str) -> str | None:
    """Return the key that an argument lacks, if its form shows that."""
    suffix = PurePath(word).suffix.lower()
    if suffix in (".yaml", ".yml") or word in [recipe.name for recipe in recipes(STAGES[command])]:
        return "conf"
    is_model = "/" in word and command not in ("score", "annotate")
    hint = find(command, "data") if suffix in DATA_SUFFIXES else find(command, "model") if is_model else None
    return hint.options[0] if hint else None
