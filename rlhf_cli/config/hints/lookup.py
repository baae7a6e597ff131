"""Find the option that an unknown name stands for. No hint is better than an unrelated one."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from functools import cache
from typing import NamedTuple

from rlhf_cli.config.applicable import applicable_options
from rlhf_cli.config.hints.names import ABSENT, DIFFERENT, GENERIC, SAME, SECTIONS, VAGUE
from rlhf_cli.config.recipes import default_choices
from rlhf_cli.options.schema import STAGES, ChatConfig, known_keys

OTHER_MEANING = "the closest option has another meaning or unit"
VERL_PREFIX = re.compile(r"^actor_rollout_ref\.(actor\.)?")


class Hint(NamedTuple):
    """What to say about a name. options: those that may be meant; note: the answer if there is none; is_known: the
    name is in a table, whereas the options for any other name are guessed from its spelling."""

    options: tuple[str, ...] = ()
    note: str = ""
    is_known: bool = False


def options_of(command: str) -> Collection[str]:
    """Return the options that a stage or `chat` can use."""
    return applicable_options(STAGES[command]) if command in STAGES else known_keys(ChatConfig)


def find(command: str, name: str) -> Hint | None:
    """Return the hint for a key or flag that a stage or `chat` does not accept."""
    written = VERL_PREFIX.sub("", name.lstrip("-+").replace("-", "_").lower())
    if "." in written and _is_different(command, written):  # OpenRLHF's rollout.batch_size is not generation's
        return Hint(note=OTHER_MEANING, is_known=True)
    key = _with_our_section(written)
    if key in options_of(command):
        return Hint((key,))
    if sibling := _misspelled_sibling(command, key):  # optim.beta is optim.betas, not TRL's beta
        return Hint((sibling,))
    return _by_name(command, key) or _misspelled(command, key) or _abbreviated(command, key)


def stages_with(name: str) -> list[str]:
    """Return the stages in which this name is an option, or the name of one in another tool."""
    key = _with_our_section(name)
    if key in _all_options():
        return [stage for stage in STAGES if key in options_of(stage)]
    hints = {stage: find(stage, key) for stage in STAGES if key in _all_names()}
    return [stage for stage, hint in hints.items() if hint]


def _with_our_section(key: str) -> str:
    """training.lr -> train.lr. A section that is misspelled is corrected too."""
    section, dot, rest = key.partition(".")
    if not dot:
        return key
    renamed = _entries(SECTIONS, section)
    if not renamed and section not in _sections():
        renamed = [ours for ours in sorted(_sections()) if is_typo(section, ours)]
    return f"{renamed[0]}.{rest}" if renamed else key


def _entries(table: Mapping[str, str], name: str) -> list[str]:
    return [entry for entry, names in table.items() if name in names.split()]


def _leaf(key: str) -> str:
    return key.rpartition(".")[2]


def _section(key: str) -> str:
    return key.rpartition(".")[0]


def _is_different(command: str, name: str) -> bool:
    return any(not stages or command in stages.split() for stages in _entries(DIFFERENT, name))


def _by_name(command: str, key: str) -> Hint | None:
    """Look a key up as it is, with underscores, and by its last part."""
    for name in dict.fromkeys([key, key.replace(".", "_"), _leaf(key)]):
        is_leaf = name == _leaf(key) != key
        if _is_different(command, name):
            return Hint(note=OTHER_MEANING, is_known=True)
        if is_leaf and _section(key) not in _sections():  # critic.optim.eps is not the policy's
            return None
        for option in _entries(SAME, name):
            if found := _available(command, option):
                return Hint((found,), is_known=True)
        if notes := _entries(ABSENT, name):
            return Hint(note=notes[0], is_known=True)
        is_vague = name in (GENERIC if is_leaf else VAGUE).split()
        if not is_vague and (options := _ending_in(command, name, key)):
            return Hint(options)
    return None


def _available(command: str, option: str) -> str | None:
    """Return an option or group as this command has it; `chat` has its options without their section."""
    if command not in STAGES:
        return _leaf(option) if _leaf(option) in options_of(command) else None
    is_group = option == "deepspeed" and option in default_choices(STAGES[command])
    return option if option == "conf" or is_group or option in options_of(command) else None


def _ending_in(command: str, name: str, key: str) -> tuple[str, ...]:
    """Return the least nested options whose keys end in this name, with dots or underscores between their parts."""
    matches = []
    for option in options_of(command):
        parts = option.split(".")
        is_match = any("_".join(parts[start:]) == name for start in range(len(parts)))
        if is_match and (".ptx." not in option or "ptx" in key):
            matches.append(option)
    if name in GENERIC.split() or key in _all_options():  # never the lookalikes in subsections
        matches = [option for option in matches if option.count(".") <= max(1, key.count("."))]
    depth = min((option.count(".") for option in matches), default=0)
    return tuple(option for option in matches if option.count(".") == depth)


@cache
def _all_options() -> frozenset[str]:
    return frozenset(key for stage in STAGES.values() for key in known_keys(stage.config))


@cache
def _sections() -> frozenset[str]:
    return frozenset(key.partition(".")[0] for key in _all_options() if "." in key)


@cache
def _all_names() -> frozenset[str]:
    """Every name that has a meaning somewhere, and so is not a typo of another."""
    theirs = {name for table in (SAME, DIFFERENT, ABSENT) for names in table.values() for name in names.split()}
    return frozenset(theirs | set(map(_leaf, _all_options())))


def _siblings(command: str, key: str) -> list[str]:
    """Return the options in the section of a key that means nothing anywhere."""
    if "." not in key or key in _all_options() or key in _all_names():
        return []
    return [option for option in options_of(command) if _section(option) == _section(key)]


def _misspelled_sibling(command: str, key: str) -> str | None:
    return next((option for option in _siblings(command, key) if is_typo(_leaf(key), _leaf(option))), None)


def _misspelled(command: str, key: str) -> Hint | None:
    leaf = _leaf(key)
    if leaf in _all_names() or len(leaf) < 4:
        return None
    close = [name for name in sorted(_all_names()) if len(name) >= 4 and is_typo(leaf, name)]
    hints = (_by_name(command, key.removesuffix(leaf) + name) for name in close)
    return next((Hint(hint.options) for hint in hints if hint and hint.options), None)


def _abbreviated(command: str, key: str) -> Hint | None:
    """The only option of the section whose name has all the words of this one: data.validation, ppo.mini_batches."""
    words = set(_leaf(key).split("_"))
    matches = tuple(option for option in _siblings(command, key) if words < set(_leaf(option).split("_")))
    return Hint(matches) if len(matches) == 1 and _leaf(key) not in _all_names() else None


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
