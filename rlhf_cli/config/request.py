"""From the words of a command line to the layers of its config."""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterator, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any, NamedTuple

from omegaconf import OmegaConf
from omegaconf.errors import OmegaConfBaseException

from rlhf_cli.compat import old_defaults
from rlhf_cli.compat.shown_reasoning import with_reasoning_shown
from rlhf_cli.config.choices import Origin
from rlhf_cli.config.deepspeed_file import expand_file
from rlhf_cli.config.defaults_list import DefaultsList, defaults_list
from rlhf_cli.config.layers import BY_STAGE, VARS, Layer, file_layers, listed_stages
from rlhf_cli.config.merge import Merged, merge, serves_several_stages
from rlhf_cli.config.owners import option_owners, owners_of, with_owners_named
from rlhf_cli.config.recipes import find_recipe
from rlhf_cli.config.search_path import SUFFIXES, ConfigFile, SearchPath
from rlhf_cli.config.spelling import canonical
from rlhf_cli.config.stored import mark_given
from rlhf_cli.config.words import Words, parse_words
from rlhf_cli.errors import ConfigError, Problem, masked, visible
from rlhf_cli.options.schema import STAGES, StageInfo
from rlhf_cli.options.schema.options import nested
from rlhf_cli.options.schema.sections import mapping
from rlhf_cli.options.schema.upgrade import upgraded

CONF = "conf="
CONFIG_DIR = "--config-dir="


class Request(NamedTuple):
    """A command line with its files.

    Attributes:
        name: Of the file of conf=, for the run directory.
        directories: The search path.
        layers: Of the files; a later one overrides an earlier one.
        own_layers: Those that the user wrote, other than a run's config.yaml.
        file_problems: With files that cannot be found or read. Their values are missing from `layers`.
        hydra: The values of `${hydra:KEY}`.
        ignored: Warnings about the settings of a DeepSpeed file that are not applied.
    """

    name: str | None
    words: Words
    directories: list[Path]
    layers: list[Layer]
    own_layers: list[Layer]
    file_problems: list[Problem]
    hydra: dict[str, str]
    origin: Origin
    notes: list[str]
    ignored: tuple[str, ...]


class Root(NamedTuple):
    """The file of conf=, and where its defaults list is looked up.

    Attributes:
        name: The key of the file in `search`.
        file: None unless exactly one readable file is named.
        frozen: The same file if it is the config.yaml of a run.
    """

    name: str
    file: ConfigFile | None
    frozen: ConfigFile | None
    search: SearchPath
    problems: list[Problem]


def _read_root(stage: StageInfo, arguments: list[str]) -> Root:
    confs = [word.removeprefix(CONF) for word in arguments if word.startswith(CONF)]
    named = [Path(word.removeprefix(CONFIG_DIR)).expanduser() for word in arguments if word.startswith(CONFIG_DIR)]
    search = SearchPath(named)
    problems = [Problem("--config-dir", f"no such directory: {path}") for path in named if not path.is_dir()]
    root = "the command line"
    primary = None
    is_frozen = False
    try:
        if len(confs) == 1:
            in_config_dir = _in_config_dir(confs[0], search)
            primary = search.read(confs[0], in_config_dir or find_recipe(stage, confs[0]))
            primary.package = primary.package or "_global_"
            is_frozen = _check_stage(stage, primary)
            root = confs[0] if in_config_dir else primary.path.name
            if not (in_config_dir or primary.is_shipped or is_frozen):
                named.insert(0, primary.path.parent)
    except ConfigError as error:
        problems += error.problems
        primary = None
    problems += search.problems
    search = SearchPath(named)
    search.files[root] = primary or ConfigFile(Path(root))
    return Root(root, primary, primary if is_frozen else None, search, problems)


def _read_words(stage: StageInfo, arguments: list[str], search: SearchPath, listed: Sequence[StageInfo]) -> Words:
    overrides = [word for word in arguments if not word.startswith((CONF, CONFIG_DIR))]
    words = parse_words(stage, overrides, search, listed)
    if (num_confs := sum(word.startswith(CONF) for word in arguments)) > 1:
        advice = "name one recipe, whose defaults list can include others"
        words.problems.append(Problem("conf", f"is given {num_confs} times; {advice}"))
    return words


def _hydra_values(stage: StageInfo, name: str | None, files: DefaultsList, words: Words) -> dict[str, str]:
    values = {"runtime.cwd": os.getcwd(), "job.name": stage.name, "job.config_name": name or stage.name}
    choices = files.choices | {skipped.key: skipped.choice for skipped in words.skipped if skipped.choice}
    return values | {f"runtime.choices.{group}": option for group, option in choices.items()}


def _shell_line(stage: StageInfo, arguments: list[str]) -> str:
    return shlex.join(["rlhf", stage.name, *(visible(masked(word)) for word in arguments)])


def read_request(stage: StageInfo, arguments: list[str]) -> Request:
    """Raises ConfigError, with all problems so far, if Hydra rejects a defaults list."""
    request = _read_request(stage, arguments, ())
    listed = listed_stages(request.layers)  # which the arguments can change, by choosing other files
    owners = (owners_of(word, listed) for word in arguments)
    if stage in listed and any(stages and stage not in stages for stages in owners):
        return _read_request(stage, arguments, listed)
    return request


def _read_request(stage: StageInfo, arguments: list[str], others: Sequence[StageInfo]) -> Request:
    """Read a command line, and skip the arguments that only `others` have."""
    root, primary, frozen, search, problems = _read_root(stage, arguments)
    words = _read_words(stage, arguments, search, others)
    try:
        files = defaults_list(stage, search, root, words.groups, frozen is not None)
        layers = [layer for entry in files.entries for layer in file_layers(stage, entry, search.problems)]
    except ConfigError as error:
        raise ConfigError(words.problems + problems + search.problems + error.problems) from None
    if files.unknown_groups and not serves_several_stages(layers):
        problems += files.unknown_groups.values()
        layers = [layer for layer in layers if layer.file and layer.file.path not in files.unknown_groups]
    listed = listed_stages(layers)
    if stage in listed:
        words.problems = [with_owners_named(problem, arguments, stage, listed) for problem in words.problems]

    name = None
    if primary:
        name = primary.path.parent.name if frozen else primary.path.stem
    hydra = _hydra_values(stage, name, files, words)
    try:
        expanded = expand_file(stage, layers, words, files.own_choices, hydra, frozen)
    except ConfigError as error:
        raise ConfigError(words.problems + problems + search.problems + error.problems) from None
    layers = expanded.layers
    words = expanded.words

    line = _shell_line(stage, arguments)
    origin = _with_deepspeed_file(_origin(stage, layers, words, files), expanded.path)._replace(line=line)
    own_layers = [layer for layer in layers if layer.is_own(frozen)]
    if frozen:
        origin = origin._replace(repeated=frozen.path.parent)
        layers = [_as_stored(stage, layer, files) if layer.file is frozen else layer for layer in layers]
    problems += search.problems
    notes = [f"{path} hides the shipped preset" for path in search.hiding_files()] + list(expanded.notes)
    return Request(
        name, words, search.directories, layers, own_layers, problems, hydra, origin, notes, expanded.ignored
    )


def _with_deepspeed_file(origin: Origin, path: Path | None) -> Origin:
    """Put a file in place of the group. It gives the whole section, so a resume restores nothing that it lacks."""
    if path is None:
        return origin
    groups = {group: choice for group, choice in origin.groups.items() if group != "deepspeed"}
    return origin._replace(groups=groups, given=origin.given | {"deepspeed": None}, deepspeed_file=path)


def owners_in(stage_name: str, arguments: list[str]) -> dict[str, str]:
    """Return the owners for `with_stage` in a command's messages; none unless its config lists it among others."""
    stage = STAGES[stage_name]
    if not any(word.startswith(CONF) for word in arguments):
        return {}
    try:
        listed = listed_stages(read_request(stage, arguments).layers)
    except ConfigError:  # reported when the config is composed
        return {}
    return option_owners(stage, listed) if stage in listed and len(listed) > 1 else {}


def _in_config_dir(conf: str, search: SearchPath) -> Path | None:
    """The file of conf=NAME in a --config-dir. A path that exists as it is goes first."""
    if conf.endswith(SUFFIXES) and Path(conf).expanduser().is_file():
        return None
    path = search.find(conf)
    return path if path and any(path.is_relative_to(directory) for directory in search.own_directories) else None


def _check_stage(stage: StageInfo, primary: ConfigFile) -> bool:
    """Raise ConfigError for a config of another stage. Returns whether it is the complete config.yaml of a run."""
    values = primary.values
    if values.get("stage") == stage.name != stage.stage:  # no run stores `stage: grpo`, so this file is handwritten
        del values["stage"]
    if values.get("stage", stage.stage) != stage.stage:
        wrong = f"{primary.path} is a config of `rlhf {values['stage']}`, not of `rlhf {stage.name}`"
        raise ConfigError(Problem("conf", wrong))
    is_frozen = primary.path.name == "config.yaml" and "stage" in values and "defaults" not in primary.nodes
    if is_frozen:  # the same run again, elsewhere: its place is the one thing that is not repeated
        values.pop("run_dir", None)
        if values.get("resume") != "never":  # redo, keep and edited were meant for one start
            values["resume"] = "auto"
    return is_frozen


def _as_stored(stage: StageInfo, layer: Layer, files: DefaultsList) -> Layer:
    """A run's config in today's schema. A newly chosen group replaces its section."""
    assert layer.file is not None
    stored = with_reasoning_shown(layer.file.path.parent, upgraded(stage.config, layer.values))
    return layer._replace(values={name: values for name, values in stored.items() if name not in files.own_choices})


def _origin(stage: StageInfo, layers: list[Layer], words: Words, files: DefaultsList) -> Origin:
    """What the user set. Presets and one recipe are recorded by name, since a release may change their files."""
    shipped = [layer.file for layer in layers if layer.file and layer.file.is_recipe]
    recipe = next((file for file in shipped if file.path.resolve().parent.name == stage.key), None)
    given = OmegaConf.create()
    values: Any = {}
    try:
        for layer in layers:
            if layer.file is not recipe and not layer.is_preset:
                given.merge_with({key: value for key, value in layer.values.items() if key not in (VARS, BY_STAGE)})
        for key, value in words.written.items():
            OmegaConf.update(given, canonical(stage, key), value, merge=True, force_add=True)
        values = OmegaConf.to_container(given, resolve=False)
    except (OmegaConfBaseException, TypeError, ValueError):
        pass  # reported, with its place, when the layers are merged
    values.pop(VARS, None)
    for key in (canonical(stage, key) for key in words.deleted):
        mark_given(values, next((option for option in stage.options if key.startswith(f"{option}.")), key))
    return Origin(stage.name, recipe.path.stem if recipe else None, files.own_choices, values)


def merge_with_defaults(stage: StageInfo, request: Request, now: datetime) -> Merged:
    """Merge a request over the defaults of the release that its `defaults_of` names."""
    merged = merge(stage, request.layers, request.words, request.hydra, now)
    release = str(merged.values.get("defaults_of"))
    if release not in old_defaults.BY_RELEASE:
        return merged
    for layer in request.layers:  # a recipe of that release may have named an earlier one
        release = _old_values(layer, old_defaults.BY_RELEASE[release]).get("defaults_of", release)
    old = old_defaults.BY_RELEASE[release]
    merged = merge(stage, list(_with_old_defaults(stage, request.layers, old)), request.words, request.hydra, now)
    merged.values["defaults_of"] = release
    sources = mapping(merged.values.get("reward")).get("sources")
    if isinstance(sources, list):
        sources[:] = [old.reward_source | entry if isinstance(entry, dict) else entry for entry in sources]
    return merged


def _with_old_defaults(stage: StageInfo, layers: Sequence[Layer], old: old_defaults.OldDefaults) -> Iterator[Layer]:
    """Put each old value directly above the default that replaced it, so that whatever overrides one overrides both."""
    own_names = {stage.stage, old_defaults.EVERY_STAGE}
    options = {key: value for names, key, value in old.options if own_names & {*names.split()} and key in stage.options}
    yield Layer(nested(stage.config, options), is_preset=True)
    for layer in layers:
        yield layer
        if values := _old_values(layer, old):
            yield Layer(nested(stage.config, values), is_preset=True)


def _old_values(layer: Layer, old: old_defaults.OldDefaults) -> dict[str, Any]:
    """Return the earlier values of a shipped file, unless it is included for another stage."""
    if layer.file is None or not layer.file.is_shipped or layer.values.keys() == {BY_STAGE}:
        return {}
    name = f"{layer.file.path.parent.name}/{layer.file.path.stem}"
    is_applied = layer.is_preset or layer.file.is_recipe
    return {key: value for names, key, value in old.files if is_applied and name in names.split()}
