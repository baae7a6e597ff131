"""The values of one config file under the schema's names, and the two sections that only files have.

`vars` holds values for `${vars.NAME}`. `stages.NAME` holds the options that apply only to that stage.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import yaml

from rlhf_cli.common.stage_prefix import with_stage
from rlhf_cli.config.defaults_list import Entry
from rlhf_cli.config.hints.advice import as_text
from rlhf_cli.config.hints.messages import unknown_option
from rlhf_cli.config.owners import option_owners
from rlhf_cli.config.recipes import default_choices
from rlhf_cli.config.search_path import ConfigFile
from rlhf_cli.config.spelling import Spelling, aliased, canonical, conflicts
from rlhf_cli.errors import ConfigError, Problem
from rlhf_cli.options.schema import STAGES, StageInfo, flatten
from rlhf_cli.options.schema.options import nearest, nested

VARS = "vars"
BY_STAGE = "stages"
USER_KWARGS = ("ppo.advantage_kwargs.", "ppo.loss_kwargs.", "dpo.loss_kwargs.", "reward.sources.kwargs.")
EXPONENT = re.compile(r"[-+]?\d+(\.\d*)?[eE][-+]?\d+")


class Layer(NamedTuple):
    """Values that override those of earlier layers.

    Attributes:
        file: None for the command line.
        package: The key under which the file's content stands in the config.
        section: The key of the config's section that this layer is a copy of: `stages.NAME`, or "" for the top level.
        written: The full keys as the file spells them.
        is_preset: It is the shipped choice of one of the stage's groups.
    """

    values: dict[str, Any]
    file: ConfigFile | None = None
    package: str = ""
    section: str = ""
    written: tuple[str, ...] = ()
    is_preset: bool = False

    @property
    def preset_name(self) -> str | None:
        """GROUP/CHOICE of a shipped preset."""
        return f"{self.file.path.parent.name}/{self.file.path.stem}" if self.file and self.is_preset else None

    def is_own(self, frozen: ConfigFile | None) -> bool:
        """Return whether the user wrote the layer's file. `frozen` is the config.yaml of a run that is repeated."""
        return self.file is not None and not self.file.is_shipped and self.file is not frozen

    def place(self, *keys: str) -> str:
        """FILE:LINE of the first of these keys that is in the file, or else of what contains it."""
        assert self.file is not None
        candidates = [".".join(filter(None, [self.section, key])).removeprefix(f"{self.package}.") for key in keys]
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
    names = dict.fromkeys(name for layer in reversed(layers) for name in layer.values.get(BY_STAGE, ()))
    return [STAGES[name] for name in names]


def file_layers(stage: StageInfo, entry: Entry, problems: list[Problem]) -> list[Layer]:
    """The file's top level, followed by its section for this stage if it has one. Adds to `problems`."""
    file, package, group = entry
    values = file.values
    for name in reversed(package.split(".") if package else []):
        values = {name: values}
    top = _normalized(stage, Layer(values, file, package), problems)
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
        layer = _normalized(other, Layer(section or {}, file, package, key), problems)
        by_stage[name] = layer.values
        if other is stage:
            own.append(layer)
        else:  # a typo should not wait until that stage starts
            problems += _typos(other, layer)
    top.values.pop(BY_STAGE, None)
    if by_stage:
        top.values[BY_STAGE] = by_stage
    return [top._replace(is_preset=file.is_shipped and group in default_choices(stage)), *own]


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
    given: dict[str, str | None] = {"conf": None}  # the file may have made the settings that a suggestion needs
    given |= {spelling.of(key): as_text(value) for key, value in unknown.items()}
    stage = spelling.stage.name
    return [Problem(key, unknown_option(stage, spelling.of(key), given, quote_value=False)) for key in unknown]


def _typos(stage: StageInfo, layer: Layer) -> Iterator[Problem]:
    _, unknown = split_unknown(stage.config, {key: value for key, value in layer.values.items() if key != VARS})
    unknown = {key: value for key, value in unknown.items() if not str(value).startswith("${")}  # may be a section
    spelling = Spelling(stage, layer.written)
    for key, message in spelling.applied(unknown_options(spelling, unknown)):
        advice = with_stage(message, option_owners(stage))
        yield Problem(f"{layer.section}.{key}", f"{advice} (in {layer.place(key)})")


def _normalized(stage: StageInfo, layer: Layer, problems: list[Problem]) -> Layer:
    """Nest dotted keys, and put the section's alias under its name in the schema."""
    values = layer.values
    if is_json_path(values.get("deepspeed")):
        values = values | {"deepspeed": {"json": values["deepspeed"]}}
    try:
        plain = nested(stage.config, {key: value for key, value in values.items() if not _is_alias(stage, key)})
        renamed = {canonical(stage, key): value for key, value in values.items() if _is_alias(stage, key)}
        under_alias = nested(stage.config, renamed)
        written = dict(flatten(plain)) | {aliased(stage, key): value for key, value in flatten(under_alias)}
        if conflicting := conflicts(stage, written):
            raise ConfigError(conflicting)
        united = _united(plain, under_alias)
    except ConfigError as error:
        problems += [Problem(key, f"{message} (in {layer.place(key)})") for key, message in error.problems]
        return layer._replace(values={})
    if united.get(VARS, {}) is None:
        del united[VARS]
    assert layer.file is not None
    return layer._replace(values=_with_numbers(united, layer.file), written=tuple(written))


def _is_alias(stage: StageInfo, key: object) -> bool:
    return isinstance(key, str) and canonical(stage, key) != key


def _split_keys(values: Mapping[str, Any]) -> dict[str, Any]:
    """{"sft.optim.lr": 1} -> {"sft": {"optim.lr": 1}}."""
    result: dict[str, Any] = {}
    for key, value in values.items():
        name, _, rest = str(key).partition(".")
        result = _united(result, {name: {rest: value} if rest else value}, f"{BY_STAGE}.")
    return result


def _united(first: dict[str, Any], second: dict[str, Any], prefix: str = "") -> dict[str, Any]:
    """Two nested mappings as one. Raises ConfigError where they disagree."""
    result = first | second
    for key in first.keys() & second.keys():
        if isinstance(first[key], dict) and isinstance(second[key], dict):
            result[key] = _united(first[key], second[key], f"{prefix}{key}.")
        elif first[key] != second[key]:
            twice = f"is set twice, to {first[key]!r} and {second[key]!r}; keep one"
            raise ConfigError(Problem(f"{prefix}{key}", twice))
    return result


def _with_numbers(value: Any, file: ConfigFile, key: str = "") -> Any:
    """YAML 1.1 reads 1e-5 as text. Make it a number, as Hydra does, where no type in the schema will do so."""
    if isinstance(value, dict):
        return {name: _with_numbers(inner, file, f"{key}{name}.") for name, inner in value.items()}
    if isinstance(value, list):
        return [_with_numbers(inner, file, key) for inner in value]
    if isinstance(value, str) and key.startswith((f"{VARS}.", *USER_KWARGS)) and EXPONENT.fullmatch(value):
        scalars = (node for _, node in file.nodes.values() if isinstance(node, yaml.ScalarNode))
        if any(node.value == value and node.style is None for node in scalars):  # not in quotes
            return float(value)
    return value
