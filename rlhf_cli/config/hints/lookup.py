"""Find the option that an unknown name stands for. No hint is better than an unrelated one."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from functools import cache

from rlhf_cli.config.hints import batches, mismatch, values
from rlhf_cli.config.hints.advice import (
    UNKNOWN,
    Advice,
    Command,
    Request,
    as_boolean,
    command_named,
    is_typo,
    unneeded,
    unsupported,
)
from rlhf_cli.config.hints.names import GENERIC, NEEDS, SAME, SECTIONS, UNNEEDED, UNSUPPORTED, VAGUE
from rlhf_cli.options.schema import STAGES, known_keys

RULES = batches.RULES | mismatch.RULES | values.RULES
# Sections of the training methods. Options of the same name mean the same in all of them.
METHODS = frozenset(stage.stage for stage in STAGES.values() if stage.trains)
UNSET = ("None", "null")


def normalized(name: str) -> str:
    return name.lstrip("-+").replace("-", "_").lower()


def advise(command_name: str, name: str, given: Mapping[str, str | None], is_flag: bool = False) -> Advice | None:
    """What to write instead of an argument.

    Args:
        command_name: A stage or "chat".
        name: The key or flag that the command does not accept.
        given: The values of all arguments, this one included, by their names as written.
        is_flag: Whether it was written with leading dashes.

    Returns:
        None if nothing is known about the name.
    """
    command = command_named(command_name)
    others: dict[str, str | None] = {}
    for written, value in given.items():
        if value not in UNSET:
            others |= dict.fromkeys(_readings(_with_our_section(normalized(written))), value)
    request = Request(command, _with_our_section(normalized(name)), given[name], others, is_flag)
    advice = _exact(request) or _misspelled(request) or _abbreviated(request)
    if advice and request.value in UNSET and not advice.is_typo and request.name not in command.groups:
        closest = f" (see {', '.join(advice.settings)})" if advice.settings else ""
        return unneeded(f"it is unset{closest}")
    return advice and _with_needs(advice, request)


def _with_our_section(key: str) -> str:
    """training.lr -> train.lr. Here grpo.* is ppo.* in every stage, so that the tables need only one of them."""
    section, dot, rest = key.partition(".")
    if not dot:
        return key
    ours = next((ours for ours, others in SECTIONS.items() if section in others.split()), section)
    return f"{'ppo' if ours == 'grpo' else ours}.{rest}"


def _readings(key: str) -> list[str]:
    """The names under which a key is looked up: lora.rank, lora_rank, rank."""
    return list(dict.fromkeys([key, key.replace(".", "_"), _leaf(key)]))


def _leaf(key: str) -> str:
    return key.rpartition(".")[2]


def _section(key: str) -> str:
    return key.rpartition(".")[0]


def _with_needs(advice: Advice, request: Request) -> Advice:
    """Add the settings without which the suggested ones have no effect, unless the user may have made them."""
    if advice.is_typo:
        return advice
    needs: dict[str, str] = {}
    for key in advice.settings.keys() - {"lora.enabled"}:
        for start, settings in NEEDS.items():
            if key.startswith(start):
                needs |= settings
    if needs and (_is_switched_off(needs, request) or set(advice.settings.values()) == {"false"}):
        return unneeded("the feature is off")
    needs.pop("lora.enabled", None)  # any other option of LoRA turns it on
    if "use_vllm" in request.given:
        needs.pop("generation.engine", None)
    return advice._replace(settings=needs | dict(advice.settings))


def _is_switched_off(needs: Mapping[str, str], request: Request) -> bool:
    """Whether another argument turns off what an option needs. Other tools ignore the option then."""
    if "lora.enabled" in needs:
        switches = request.given.keys() & values.RULES[values.lora].split()
        choices = [values.lora(request._replace(name=name, value=request.given[name])) for name in switches]
        return any(choice and choice.settings.get("lora") == "none" for choice in choices)
    return "generation.engine" in needs and as_boolean(request.given.get("use_vllm")) is False


def _exact(request: Request) -> Advice | None:
    """Return advice for a known name: an option of ours in another place, or an option of another tool."""
    command = request.command
    key = request.name
    if key == "resume" and request.value not in ("auto", "never"):
        return unneeded("the same command resumes a run")
    if key in command.options:
        return command.assign(key, request.value)
    if entry := re.match(r"([\w.]+?)(\.\d+\b|\[\d+\])", key):  # in a file, or not a list
        whole = command.first(entry[1])
        return Advice({whole: UNKNOWN}, "only a list on the command line takes an index") if whole else None
    if sibling := _misspelled_sibling(command, key):
        return _typo(request, sibling)  # optim.beta is optim.betas, not TRL's beta
    for name in _readings(key):
        is_leaf = name == _leaf(key) != key
        if is_leaf and _needs_its_section(command, key):
            continue
        if advice := _by_name(request._replace(name=name), is_leaf, key):
            return advice
    return None


def _misspelled_sibling(command: Command, key: str) -> str | None:
    """Return the option in the key's section that the key misspells. A known name is never a typo."""
    if "." not in key or _is_ours(key) or key in _all_names():
        return None
    siblings = (option for option in command.options if _section(option) == _section(key))
    return next((option for option in siblings if is_typo(_leaf(key), _leaf(option))), None)


def _needs_its_section(command: Command, key: str) -> bool:
    """Return whether the last part of a dotted key, on its own, would suggest an unrelated option."""
    is_in_top_section = key.count(".") == 1 and _section(key) in _sections()
    if _leaf(key) in GENERIC.split() and not is_in_top_section:
        return True
    return _is_rejected(command, key) or ".ptx." in key or key.startswith("critic.")


def _by_name(request: Request, is_leaf: bool, key: str) -> Advice | None:
    command = request.command
    name = request.name
    for rule, names in RULES.items():
        if name in names.split() and (advice := rule(request)):
            return advice
    for option, names in SAME.items():
        if name in names.split() and (found := _available(command, option)):
            return command.assign(found, request.value)
    if matches := _named(command, name, is_leaf, key):
        others = f"or {', '.join(matches[1:])}" if matches[1:] else ""
        return command.assign(matches[0], request.value, others)
    for table, make in ((UNNEEDED, unneeded), (UNSUPPORTED, unsupported)):
        for note, names in table.items():
            if name in names.split():
                return make(note if "optim.lr" in command.options else "")  # the notes are about training
    return None


def _available(command: Command, option: str) -> str | None:
    """An option as this command has it; `chat` has those of generation without their section."""
    if command.name == "chat" and option.startswith(("generation.", "train.seed")):
        return command.first(_leaf(option))
    return command.first(option)


def _named(command: Command, name: str, is_leaf: bool, key: str) -> list[str]:
    """The least nested options whose keys end in this name, with dots or underscores between their parts."""
    if name in VAGUE.split():
        return []
    is_between_methods = _section(key) in METHODS and _leaf(key) != "batch_size"
    if is_leaf and name in GENERIC.split() and not is_between_methods and command.name != "chat":
        return []
    matches = [option for option in command.options if name in _endings(option)]
    if name in GENERIC.split() or _is_ours(key):  # never the lookalikes in subsections, such as ppo.ptx.data
        matches = [option for option in matches if option.count(".") <= max(1, key.count("."))]
    matches = [option for option in matches if ".ptx." not in option or "ptx" in key]
    depth = min((option.count(".") for option in matches), default=0)
    return [option for option in matches if option.count(".") == depth]


def _endings(option: str) -> Iterator[str]:
    parts = option.split(".")
    for start in range(len(parts)):
        yield ".".join(parts[start:])
        yield "_".join(parts[start:])


def _is_rejected(command: Command, key: str) -> bool:
    """Whether the command has this option in its schema, but cannot use it."""
    return key in known_keys(command.config) and key not in command.options


@cache
def _all_options() -> frozenset[str]:
    return frozenset(key for stage in STAGES.values() for key in known_keys(stage.config))


@cache
def _sections() -> frozenset[str]:
    return frozenset({*METHODS, *map(_section, _all_options())})


@cache
def _all_names() -> frozenset[str]:
    """Every name that has a meaning somewhere, and so is not a typo of another."""
    tables = (RULES, SAME, UNNEEDED, UNSUPPORTED)
    theirs = {name for table in tables for names in table.values() for name in names.split()}
    return frozenset(theirs | set(map(_leaf, _all_options())))


def _is_ours(key: str) -> bool:
    return key in _all_options()


def _typo(request: Request, option: str) -> Advice:
    return request.command.assign(option, request.value)._replace(is_typo=True)


def _misspelled(request: Request) -> Advice | None:
    key = request.name
    if _is_ours(key):
        return None
    section, dot, rest = key.partition(".")
    if dot and section not in _sections():
        for ours in sorted(_sections()):
            if is_typo(section, ours) and f"{ours}.{rest}" in request.command.options:
                return _typo(request, f"{ours}.{rest}")
            if is_typo(section, ours) and (advice := _exact(request._replace(name=f"{ours}.{rest}"))):
                return advice
    leaf = _leaf(key)
    if leaf in _all_names() or len(leaf) < 4:
        return None
    for name in sorted(_all_names()):
        if len(name) >= 4 and is_typo(leaf, name):
            corrected = request._replace(
                name=key.removesuffix(leaf) + name, given={**request.given, name: request.value}
            )
            advice = _exact(corrected)
            if advice and advice.settings:
                return advice
    return None


def _abbreviated(request: Request) -> Advice | None:
    """The only option of the section whose name has all the words of this one: data.validation, ppo.mini_batches."""
    key = request.name
    words = set(_leaf(key).split("_"))
    if _is_ours(key) or "." not in key or _leaf(key) in _all_names():
        return None
    siblings = [option for option in request.command.options if _section(option) == _section(key)]
    matches = [option for option in siblings if words < set(_leaf(option).split("_"))]
    return _typo(request, matches[0]) if len(matches) == 1 else None


def stages_with(name: str) -> list[str]:
    """The stages in which this name is an option, or the name of one in another tool."""
    key = _with_our_section(normalized(name))
    if _is_ours(key):
        return [stage for stage in STAGES if key in command_named(stage).options]
    if key not in _all_names():
        return []
    return [stage for stage in STAGES if _has_settings(advise(stage, key, {key: None}))]


def _has_settings(advice: Advice | None) -> bool:
    return advice is not None and bool(advice.settings)


def listed(stages: Iterable[str]) -> str:
    """`rlhf sft`, `rlhf rm` and `rlhf dpo`"""
    *others, last = [f"`rlhf {stage}`" for stage in stages]
    return f"{', '.join(others)} and {last}" if others else last
