"""Read the words of a command line, in Hydra's grammar. Each is checked against the schema before anything is composed,
so that all mistakes are reported together."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cache
from itertools import accumulate
from typing import Any, Literal, NamedTuple

from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.core.override_parser.types import Override
from hydra.errors import HydraException

from rlhf_cli.common.files import MAX_YAML_LEVELS
from rlhf_cli.common.stage_prefix import with_stage
from rlhf_cli.config import layers
from rlhf_cli.config.hints.messages import key_for, unknown_choice, unknown_option
from rlhf_cli.config.layers import BY_STAGE, FREE_FORM, VARS, Layer, Source, is_json_path, not_a_stage
from rlhf_cli.config.owners import INPUTS, Skipped, key_of, name_its_stage, option_owners, owners_of, training_owners
from rlhf_cli.config.recipes import default_choices, group_config, options
from rlhf_cli.config.search_path import SearchPath
from rlhf_cli.config.spelling import canonical
from rlhf_cli.errors import Problem
from rlhf_cli.options.schema import STAGES, StageInfo, flatten
from rlhf_cli.options.schema.bare_paths import with_quoted_paths
from rlhf_cli.options.schema.edits import ABSENT, from_leaves
from rlhf_cli.options.schema.options import item_class, known_keys, nearest

CONF = "conf="
CONFIG_DIR = "--config-dir="
NODE_OPTIONS = ("launch.nodes", "launch.node_rank")
ENTRY = re.compile(r"([\w.]+?)\.-?\d+(?:\.(.+))?")  # a list, an index, and a key within that entry


@dataclass
class Words:
    """What a command line asks for, other than conf= and flags.

    Attributes:
        layers: One for each option, in the order of the arguments. That of ~KEY=VALUE spells VALUE, or else ABSENT.
        added: The keys that have a leading +.
        groups: Its words about config groups, for Hydra, with their positions.
        skipped: Those that only other stages of the config have.
    """

    layers: list[Layer] = field(default_factory=list)
    added: set[str] = field(default_factory=set)
    groups: list[tuple[Override, int]] = field(default_factory=list)
    skipped: list[Skipped] = field(default_factory=list)
    problems: list[Problem] = field(default_factory=list)


class _Argument(NamedTuple):
    """One argument, split as PREFIX KEY=TEXT. The prefix consists of + and ~."""

    prefix: str
    key: str
    text: str
    has_value: bool

    @property
    def is_deletion(self) -> bool:
        return self.prefix.endswith("~") and not self.key.startswith("/")  # ~/FILE is a misplaced path


def parse_words(stage: StageInfo, words: list[str], search: SearchPath, listed: Sequence[StageInfo] = ()) -> Words:
    """A leading + or ++ makes no difference to an option: a mistyped one is an error however it is written.

    Args:
        listed: The stages of the config, if it serves several.
    """
    parsed = Words()
    if (num_confs := sum(word.startswith(CONF) for word in words)) > 1:
        advice = "name one recipe, whose defaults list can include others"
        parsed.problems.append(Problem("conf", f"is given {num_confs} times; {advice}"))
    words = [word for word in words if not word.startswith((CONF, CONFIG_DIR))]
    for word in words:
        owners = owners_of(word, listed) or training_owners(stage, word)
        if owners and stage not in owners and not _is_shared_choice(stage, word, search, listed):
            problem = _skip(word, owners, search, parsed)
        else:
            problem = _read(stage, word, search, parsed)
        if problem:
            parsed.problems.append(problem)
    return parsed


def _is_shared_choice(stage: StageInfo, word: str, search: SearchPath, listed: Sequence[StageInfo]) -> bool:
    """Return whether a word chooses a file of the user's, which may set anything and so applies to every stage.

    Without listed stages, the file must be able to set something outside its group's section.
    """
    key, _, text = word.lstrip("+").partition("=")
    if not (_is_group(stage, key, search) and text in search.own_options(key)):
        return False
    loaded = None if listed else search.load_config(f"{key}/{text}")
    return loaded is None or loaded.header["package"] is not None


def _skip(word: str, owners: Sequence[StageInfo], search: SearchPath, parsed: Words) -> Problem | None:
    """Add a word for other stages to `parsed`, or return what is wrong with it."""
    key = key_of(word)
    alone = Words()
    if problem := _read(owners[0], word, search, alone):
        return problem
    choice = next((str(group.value()) for group, _ in alone.groups if not group.is_delete()), None)
    if choice and choice in options(key, owners[0]):
        alone.layers.append(Layer(group_config(key, choice), Source.ARGUMENT))
    values = {name: value for layer in alone.layers for name, value in flatten(layer.values)}
    if len(owners) > 1 and (INPUTS & values.keys() or (choice and key == "model")):
        return Problem(key, f"would replace the input of several stages; {name_its_stage(word, owners)}")
    if any(values.get(name, "auto") != "auto" for name in NODE_OPTIONS):
        advice = "set the variables PET_NNODES and NODE_RANK on each node instead, which every stage reads"
        return Problem(key, f"cannot tell a stage without `launch` which node runs it; {advice}")
    parsed.skipped.append(Skipped(word, key, owners, choice))
    parsed.layers += [Layer(layer.values, Source.ARGUMENT, is_skipped=True) for layer in alone.layers]
    return None


def _read(stage: StageInfo, word: str, search: SearchPath, parsed: Words) -> Problem | None:
    """Add one word to `parsed`, or return what is wrong with it."""
    rest = word.lstrip("+~")
    prefix = word.removesuffix(rest)
    key, equals, text = rest.partition("=")
    argument = _Argument(prefix, key, text, has_value=bool(equals))
    if not key or not (argument.has_value or argument.is_deletion):
        return _not_an_assignment(stage, word)
    if key.startswith(f"{BY_STAGE}."):
        return _read_for_stage(stage, prefix, rest, search, parsed)
    if key == "sweep.parallel":
        return Problem(key, "is only used in a sweep; add -m, or remove it")
    if list_of(stage, dotted := re.sub(r"\[(-?\d+)\]", r".\1", key)) or key.startswith(FREE_FORM):
        key = dotted
        if argument.is_deletion and list_of(stage, key) and key.rpartition(".")[2].lstrip("-").isdecimal():
            return Problem(key, "an entry cannot be deleted, as in Hydra; give the list without it")
    key = _with_deepspeed_file(stage, key, text, parsed)
    return _read_override(stage, argument._replace(key=key), search, parsed)


def _read_override(stage: StageInfo, argument: _Argument, search: SearchPath, parsed: Words) -> Problem | None:
    """Add the choice of a group, a deletion or an assignment to `parsed`, or return what is wrong with it."""
    prefix, key, text, has_value = argument
    hint = _type_of(stage, canonical(stage, key))
    target = _target_of(stage, argument, search)
    if target is None:
        return Problem(key, unknown_option(stage.name, key, text if has_value else None))
    override = _parse_single_value(argument, "str list" if target == "group" else hint)
    if isinstance(override, Problem):
        return override
    if target == "group":
        return _read_choice(stage, prefix, key, override, text, search, parsed)
    if argument.is_deletion:
        expected = override.value() if has_value else ABSENT
        parsed.layers.append(_layer(stage, key, ABSENT)._replace(spelled={key: expected}, is_deletion=True))
        return None

    value = override.value()
    if isinstance(value, dict) and hint.startswith("list["):
        return Problem(key, f"got one mapping; allowed: a list of them, in brackets: {key}=[{text}]")
    values = _options_in(stage, key, value) if target == "section" else {key: value}
    parsed.layers += [_layer(stage, name, inner) for name, inner in values.items()]
    if prefix:
        parsed.added |= values.keys()
    return None


def _target_of(
    stage: StageInfo, argument: _Argument, search: SearchPath
) -> Literal["option", "section", "group"] | None:
    """Return what an argument changes, or None for an unknown key. A key such as `lora` is a section and a group."""
    name = canonical(stage, argument.key)
    is_section = name == VARS or _is_section(stage, name)
    if is_section and argument.text.startswith("{"):
        return "section"
    if _type_of(stage, name):
        return "option"
    if _is_group(stage, argument.key, search):
        return "group"
    if name.startswith(FREE_FORM):
        return "option"
    if is_section and argument.is_deletion:
        return "section"
    return None


def _parse_single_value(argument: _Argument, hint: str) -> Override | Problem:
    """Parse an argument, or return a problem if its value is malformed or a sweep."""
    _, key, text, has_value = argument
    depth = max(accumulate((char in "[{") - (char in "]}") for char in text), default=0)
    if depth > MAX_YAML_LEVELS:
        return Problem(key, f"is nested more than {MAX_YAML_LEVELS} levels deep")
    hydra_key = f"~{key}" if argument.is_deletion else key
    try:
        override = _parse(hydra_key, text if has_value else None, hint)
    except HydraException as error:
        reason = str(error).splitlines()[0].removeprefix("Error parsing override ").strip()
        return Problem(key, f"cannot be read: {reason}. Quote values that contain , = or brackets: '{key}=\"...\"'")
    if override.is_sweep_override():
        return Problem(key, f"has several values ({text}); add -m for a sweep, or write a list: [{text}]")
    return override


def _layer(stage: StageInfo, key: str, value: Any) -> Layer:
    values = from_leaves({tuple(canonical(stage, key).split(".")): value})
    return Layer(values, Source.ARGUMENT, spelled={key: value}, position=layers.SHARED_ARGUMENTS)


def _with_deepspeed_file(stage: StageInfo, key: str, text: str, parsed: Words) -> str:
    """Return the key that `deepspeed=FILE.json` stands for. A choice of the group takes back an earlier file."""
    if key != "deepspeed" or text.startswith("{") or "deepspeed.json" not in stage.options:
        return key
    files = [layer for layer in parsed.layers if is_json_path(layer.spelled.get("deepspeed.json"))]
    parsed.layers = [layer for layer in parsed.layers if layer.position == layers.STAGE_ARGUMENTS or layer not in files]
    return "deepspeed.json" if is_json_path(text) else key


def _read_for_stage(stage: StageInfo, prefix: str, word: str, search: SearchPath, parsed: Words) -> Problem | None:
    """stages.NAME.KEY=VALUE is checked by every stage, and applies only to the one that it names."""
    name, _, rest = word.removeprefix(f"{BY_STAGE}.").partition(".")
    name, equals, _ = name.partition("=")
    other = STAGES.get(name)
    if other is None:
        return Problem(f"{BY_STAGE}.{name}", not_a_stage(name))
    if equals or not rest:
        return Problem(f"{BY_STAGE}.{name}", f"is a section; name one of its options, e.g. {BY_STAGE}.{name}.run_dir")
    alone = Words()
    if problem := _read(other, prefix + rest, search, alone):
        message = with_stage(problem.message, option_owners(other))
        return Problem(f"{BY_STAGE}.{name}.{problem.key}".rstrip("."), message)
    parsed.layers += [Layer({BY_STAGE: {name: layer.values}}, Source.ARGUMENT) for layer in alone.layers]
    if other is stage:
        parsed.layers += [layer._replace(position=layers.STAGE_ARGUMENTS) for layer in alone.layers]
        parsed.added |= alone.added
        parsed.groups += [(word, layers.STAGE_ARGUMENTS) for word, _ in alone.groups]
    return None


def _read_choice(
    stage: StageInfo, prefix: str, key: str, override: Override, text: str, search: SearchPath, parsed: Words
) -> Problem | None:
    if override.is_delete():
        parsed.groups.append((override, layers.SHARED_ARGUMENTS))
        return None
    value = override.value()
    choice = value if isinstance(value, str | list) else text  # a file may be named 7 or 1e-4
    group = override.key_or_group
    is_preset = key in default_choices(stage) and choice in options(group, stage)
    own = search.own_options(group)
    is_shipped = search.is_shipped(f"{group}/{choice}")
    is_usable = is_preset or (search.find(f"{group}/{choice}") and (key != group or not is_shipped))
    if isinstance(choice, str) and not is_usable:
        if group not in default_choices(stage) or (own and nearest(choice, own)):
            allowed = own or search.get_group_options(group)
            return Problem(key, f"has no option {choice!r}; {nearest(choice, allowed)}allowed: {', '.join(allowed)}")
        yours = f"; your own: {', '.join(own)}" if own else ""
        return Problem(key, f"{unknown_choice(stage.name, group, text)}{yours}")
    adds = "+" if prefix and not is_preset else ""  # +lora=r16 has always meant lora=r16
    override = _parse(adds + key, _quoted(choice) if isinstance(choice, str) else text, "list")
    parsed.groups.append((override, layers.SHARED_ARGUMENTS))
    return None


def list_of(stage: StageInfo, key: str) -> str | None:
    """The option of which a key names one entry, or a part of one: reward.sources for reward.sources.1.weight."""
    entry = ENTRY.fullmatch(canonical(stage, key))
    is_list = entry and entry[1] in stage.options and "list[" in str(stage.options[entry[1]].type)
    return entry[1] if entry and is_list else None


def _type_of(stage: StageInfo, name: str) -> str:
    """The type of an option as text; "" for anything else."""
    if (option := list_of(stage, name)) and (entry := ENTRY.fullmatch(name)):
        item = item_class(stage.options[option].type)
        if item is None:
            return "" if entry[2] else str(stage.options[option].type).partition("list[")[2].partition("]")[0]
        fields = known_keys(item)
        return str(fields[entry[2]].type) if entry[2] in fields else "any"  # an unknown one is rejected with its entry
    if name.startswith("data.columns."):
        return "str"
    if name.startswith(f"{VARS}."):
        return "str | list"
    return str(stage.options[name].type) if name in stage.options else ""


def _is_section(stage: StageInfo, name: str) -> bool:
    return any(known.startswith(f"{name}.") for known in stage.options)


def _is_group(stage: StageInfo, key: str, search: SearchPath) -> bool:
    group, has_package, _ = key.partition("@")
    if has_package:
        return search.group_exists(group)
    return group in default_choices(stage) or ("." not in group and bool(search.own_options(group)))


def _options_in(stage: StageInfo, key: str, value: Any) -> dict[str, Any]:
    """The options that `section={name: value}` sets, by full key."""
    if not (isinstance(value, dict) and (key == VARS or _is_section(stage, canonical(stage, key)))):
        return {key: value}
    values: dict[str, Any] = {}
    for name, inner in value.items():
        values |= _options_in(stage, f"{key}.{name}", inner)
    return values


def _parse(key: str, text: str | None, hint: str) -> Override:
    """A word in Hydra's grammar. A text option takes any text: {prompt}{label}, a=b, 50% ... need no quotes."""
    parser = _parser()
    if text is None:
        return parser.parse_override(key)
    is_text = ("str" in hint or "FunctionName" in hint) and (not hint.startswith("dict") or is_json_path(text))
    try:
        override = parser.parse_override(f"{key}={with_quoted_paths(text)}")
    except HydraException:
        if not is_text:
            raise
        return parser.parse_override(f"{key}={_quoted(text)}")
    is_container = not override.is_sweep_override() and isinstance(override.value(), dict | list)
    if is_text and is_container and "list" not in hint:
        return parser.parse_override(f"{key}={_quoted(text)}")
    return override


@cache
def _parser() -> OverridesParser:
    return OverridesParser.create()


def _quoted(text: str) -> str:
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'


def _not_an_assignment(stage: StageInfo, word: str) -> Problem:
    tip = " (no spaces around =)" if word.startswith("=") else ""
    if not tip and (key := key_for(stage.name, word)):
        tip = f"; is it the value of {key}?"
    return Problem("", f"{word!r} is not of the form key=value{tip}")
