"""A layer of a config, and the layers of one file, with the two sections that only files have.

`vars` holds values for `${vars.NAME}`. `stages.NAME` holds the options that apply only to that stage.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Iterator, Mapping, Sequence
from enum import IntEnum, auto
from typing import Any, NamedTuple

import yaml

from rlhf_cli.common.stage_prefix import with_stage
from rlhf_cli.config.defaults_list import Entry
from rlhf_cli.config.hints.messages import unknown_choice, unknown_option
from rlhf_cli.config.owners import option_owners
from rlhf_cli.config.recipes import default_choices
from rlhf_cli.config.search_path import ConfigFile, SearchPath, is_shipped_group
from rlhf_cli.config.spelling import Spelling, aliased, canonical, conflicts
from rlhf_cli.errors import ConfigError, Problem
from rlhf_cli.options.schema import STAGES, StageInfo, flatten
from rlhf_cli.options.schema.building import nested, united
from rlhf_cli.options.schema.edits import Whole, from_leaves
from rlhf_cli.options.schema.env_texts import FromEnv
from rlhf_cli.options.schema.options import nearest

VARS = "vars"
BY_STAGE = "stages"
# The starts of the keys that the schema leaves open.
MAPPINGS = {f"{key}." for stage in STAGES.values() for key, field in stage.options.items() if "dict" in str(field.type)}
FREE_FORM = (*MAPPINGS, "reward.sources.kwargs.", f"{VARS}.")
EXPONENT = re.compile(r"[-+]?\d+(\.\d*)?[eE][-+]?\d+")


class Source(IntEnum):
    DEFAULT = auto()
    SHIPPED = auto()  # a preset or a recipe; a run records it by name, since a release may change its file
    INHERITED = auto()  # from the parent of a branch
    RULE = auto()
    STORED = auto()
    REPEATED = auto()  # conf=RUN/config.yaml
    FILE = auto()
    ARGUMENT = auto()
    PYTHON = auto()


USER = (Source.FILE, Source.ARGUMENT, Source.PYTHON)
# The positions after those of the files. All arguments of one kind share a position, whatever their order.
SHARED_ARGUMENTS = 1_000_000
STAGE_ARGUMENTS = SHARED_ARGUMENTS + 1
ASSIGNMENTS = STAGE_ARGUMENTS + 1


class Layer(NamedTuple):
    """Nested values that override those of earlier layers.

    Attributes:
        package: The key under which the file's content stands in the config.
        section: The key of the config's section that this layer is a copy of: `stages.NAME`, or "" for the top level.
        spelled: The values by full key as the user spelled it, for messages; none in a shipped file.
        group: The stage's group whose choice it is.
        choices: The presets that its lines choose, by group.
        nulls: The sections, mappings and lists for which it has a written null.
        position: Where the user wrote or chose it, in ascending order; 0 for any other layer.
        is_deletion: It is an argument ~KEY, or the choice of no preset of its group.
        is_skipped: It is an argument for other stages, which only `${...}` reads.
        is_derived: Its values follow from another setting.
        is_shared: A file gives it to all of several listed stages.
    """

    values: dict[str, Any]
    source: Source
    file: ConfigFile | None = None
    package: str = ""
    section: str = ""
    spelled: Mapping[str, Any] = {}
    group: str = ""
    choices: Mapping[str, str] = {}
    nulls: Sequence[str] = ()
    position: float = 0
    is_deletion: bool = False
    is_skipped: bool = False
    is_derived: bool = False
    is_shared: bool = False

    @staticmethod
    def of(options: Mapping[str, Any], source: Source) -> Layer:
        """Return a derived layer that replaces whole options, by full key."""
        whole = {key: Whole(value) if isinstance(value, dict) else value for key, value in options.items()}
        values = from_leaves({tuple(key.split(".")): value for key, value in whole.items()})
        return Layer(values, source, is_derived=True)

    @property
    def preset_name(self) -> str | None:
        """GROUP/CHOICE of a shipped preset."""
        return f"{self.group}/{self.file.path.stem}" if self.group and self.file and self.file.is_shipped else None

    @property
    def is_default(self) -> bool:
        """Whether ~KEY returns an option to its value."""
        return self.source is Source.DEFAULT or self.preset_name is not None

    def key_in_file(self, key: str) -> str:
        return ".".join(filter(None, [self.section, key])).removeprefix(f"{self.package}.")

    def place(self, *keys: str) -> str:
        """FILE:LINE of the first of these keys that is in the file, or else of what contains it."""
        assert self.file is not None
        candidates = [self.key_in_file(key) for key in keys]
        while candidates and not any(key in self.file.nodes for key in candidates):
            candidates = [parent for key in candidates if (parent := re.sub(r"(^|[.\[])[^.\[]*$", "", key))]
        return self.file.place(*candidates)


def is_json_path(value: object) -> bool:
    """Return whether a value of `deepspeed` names a file, as in transformers, and so stands for `deepspeed.json`."""
    return isinstance(value, str) and value.rstrip("'\"").lower().endswith(".json")


def not_a_stage(name: str) -> str:
    return f"is not a stage; {nearest(name, STAGES)}stages: {', '.join(STAGES)}"


def listed_stages(layers: Sequence[Layer]) -> list[StageInfo]:
    """Return the stages that have a section under `stages`, in the order of the last file that lists them."""
    of_files = [layer for layer in layers if layer.file]
    names = dict.fromkeys(name for layer in reversed(of_files) for name in layer.values.get(BY_STAGE, ()))
    return [STAGES[name] for name in names]


def file_layers(stage: StageInfo, entry: Entry, search: SearchPath) -> list[Layer]:
    """The file's top level, followed by its section for this stage if it has one. Adds to `search.problems`."""
    file, package, choice_key = entry
    group, _, target = (choice_key or "").partition("@")
    is_global_preset = file.is_shipped and is_shipped_group(group) and file.package == "_global_"
    if is_global_preset and target.startswith(f"{BY_STAGE}."):
        package = ".".join(target.split(".")[:2])
    layers = _sections(stage, file, package, search)
    of_stage = f"{BY_STAGE}.{stage.name}"
    if group in default_choices(stage) and (not target or package in (of_stage, f"{of_stage}.{group}")):
        index = -1 if target else 0
        layers[index] = layers[index]._replace(group=group, source=Source.SHIPPED if file.is_shipped else Source.FILE)
    return layers


def _sections(stage: StageInfo, file: ConfigFile, package: str, search: SearchPath) -> list[Layer]:
    problems = search.problems
    values = file.values
    for name in reversed(package.split(".") if package else []):
        values = {name: values}
    top = _normalized(stage, Layer(values, Source.FILE, file, package), search)
    sections = top.values.get(BY_STAGE) or {}
    if not isinstance(sections, dict):
        problems.append(Problem(BY_STAGE, f"must map stages to their options (in {top.place(BY_STAGE)})"))
        sections = {}
    own = []
    by_stage = {}
    for name, section in _split_keys(sections).items():
        key = f"{BY_STAGE}.{name}"
        other = STAGES.get(name)
        if other is None or not isinstance(section, dict | None):
            wrong = not_a_stage(str(name)) if other is None else "must be a section of options"
            problems.append(Problem(key, f"{wrong} (in {top.place(key)})"))
            continue
        layer = _normalized(other, Layer(section or {}, Source.FILE, file, package, key), search)
        by_stage[name] = layer.values
        if other is stage:
            own.append(layer)
        else:  # a typo should not wait until that stage starts
            problems += _typos(other, layer)
    top.values.pop(BY_STAGE, None)
    if by_stage:
        top.values[BY_STAGE] = by_stage
    return [top, *own]


def split_unknown(schema: Any, values: Mapping[str, Any], prefix: str = "") -> tuple[dict[str, Any], dict[str, Any]]:
    """The nested values that the schema has a place for, and the others by full key."""
    types = {field.name: field.type for field in dataclasses.fields(schema)}
    known: dict[str, Any] = {}
    unknown: dict[str, Any] = {}
    for name, value in values.items():
        key = f"{prefix}{name}"
        if name not in types:
            unknown |= flatten({key: value})
        elif not dataclasses.is_dataclass(types[name]):
            known[name] = value
        elif isinstance(value, dict):
            known[name], inner = split_unknown(types[name], value, f"{key}.")
            unknown |= inner
        else:  # such as `model: org/name`
            unknown[key] = value
    return known, unknown


def unknown_options(spelling: Spelling, unknown: Mapping[str, Any]) -> list[Problem]:
    """Problems with the keys of a file, or of `section={...}`."""
    stage = spelling.stage
    problems = []
    for key, value in unknown.items():
        is_choice = key in default_choices(stage) and isinstance(value, str)
        shown = value.written if isinstance(value, FromEnv) else value  # never the content of a variable
        wrong = unknown_choice(stage.name, key, shown) if is_choice else None
        problems.append(Problem(key, wrong or unknown_option(stage.name, spelling.of(key))))
    return problems


def _typos(stage: StageInfo, layer: Layer) -> Iterator[Problem]:
    _, unknown = split_unknown(stage.config, {key: value for key, value in layer.values.items() if key != VARS})
    unknown = {key: value for key, value in unknown.items() if not str(value).startswith("${")}  # may be a section
    spelling = Spelling(stage, tuple(layer.spelled))
    for key, message in spelling.applied(unknown_options(spelling, unknown)):
        advice = with_stage(message, option_owners(stage))
        yield Problem(f"{layer.section}.{key}", f"{advice} (in {layer.place(key)})")


def _normalized(stage: StageInfo, layer: Layer, search: SearchPath) -> Layer:
    """Take out the choices of presets, nest dotted keys, and put the section's alias under its name in the schema."""
    named = {key: value for key, value in layer.values.items() if isinstance(value, str) and is_shipped_group(key)}
    choices = {group: choice for group, choice in named.items() if choice in search.get_group_options(group)}
    values = {key: value for key, value in layer.values.items() if key not in choices}
    if is_json_path(values.get("deepspeed")):
        values = values | {"deepspeed": {"json": values["deepspeed"]}}
    try:
        aliases = [key for key in values if isinstance(key, str) and canonical(stage, key) != key]
        plain = nested(stage.config, {key: value for key, value in values.items() if key not in aliases})
        under_alias = nested(stage.config, {canonical(stage, key): values[key] for key in aliases})
        written = dict(flatten(plain)) | {aliased(stage, key): value for key, value in flatten(under_alias)}
        if conflicting := conflicts(stage, written):
            raise ConfigError(conflicting)
        values = united(plain, under_alias)
    except ConfigError as error:
        search.problems += [Problem(key, f"{message} (in {layer.place(key)})") for key, message in error.problems]
        return layer._replace(values={})
    if values.get(VARS, {}) is None:
        del values[VARS]
    assert layer.file is not None
    dropped = [key for key, value in flatten(layer.values) if value is None and key != VARS and key not in written]
    blank = {key for key, (_, node) in layer.file.nodes.items() if node.value == ""} if dropped else ()
    nulls = [key for key in dropped if layer.key_in_file(key) not in blank]  # a blank one has only comments
    spelled = {} if layer.file.is_shipped else written
    return layer._replace(values=_with_numbers(values, layer.file), spelled=spelled, choices=choices, nulls=nulls)


def _split_keys(values: Mapping[str, Any]) -> dict[str, Any]:
    """{"sft.optim.lr": 1} -> {"sft": {"optim.lr": 1}}."""
    result: dict[str, Any] = {}
    for key, value in values.items():
        name, _, rest = str(key).partition(".")
        result = united(result, {name: {rest: value} if rest else value}, f"{BY_STAGE}.")
    return result


def _with_numbers(value: Any, file: ConfigFile, key: str = "") -> Any:
    """YAML 1.1 reads 1e-5 as text. Make it a number, as Hydra does, where no type in the schema will do so."""
    if isinstance(value, dict):
        return {name: _with_numbers(inner, file, f"{key}{name}.") for name, inner in value.items()}
    if isinstance(value, list):
        return [_with_numbers(inner, file, key) for inner in value]
    if isinstance(value, str) and key.startswith(FREE_FORM) and EXPONENT.fullmatch(value):
        scalars = (node for _, node in file.nodes.values() if isinstance(node, yaml.ScalarNode))
        if any(node.value == value and node.style is None for node in scalars):  # not in quotes
            return float(value)
    return value


def is_same(value: object, typed: object) -> bool:
    """A file's 1e-5 is still text here."""
    try:
        return value == typed or (isinstance(value, str) and float(value) == typed)
    except ValueError:
        return False
