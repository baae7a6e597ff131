"""Let Hydra decide which files make up a config, in which order, and under which keys."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from hydra.core.override_parser.types import Override
from hydra.errors import ConfigCompositionException, MissingConfigException

from rlhf_cli.config.hints.messages import HYDRA_PLUGIN, NO_PLUGINS
from rlhf_cli.config.hydra_internals import Overrides, expand_defaults
from rlhf_cli.config.recipes import default_choices, options, wrong_choice
from rlhf_cli.config.search_path import ConfigFile, SearchPath, is_shipped_group
from rlhf_cli.errors import ConfigError, Problem
from rlhf_cli.options.schema import StageInfo
from rlhf_cli.options.schema.options import nearest

NO_CHOICE = "null"


class Entry(NamedTuple):
    """A file of the final defaults list.

    Attributes:
        package: The key under which its values go; "" for the top level.
        group: GROUP or GROUP@PACKAGE, if the file is a group's choice and has no defaults list of its own.
    """

    file: ConfigFile
    package: str
    group: str | None


class DefaultsList(NamedTuple):
    """The files of a config.

    Attributes:
        entries: A later one overrides an earlier one.
        choices: The option of every group.
        own_choices: Those that the user named, in a file or on the command line.
        listed: The groups that have a place in the defaults list of a file.
        unknown_groups: Problems with shipped presets that this stage lacks; a file for several stages may name them.
    """

    entries: list[Entry]
    choices: dict[str, str]
    own_choices: dict[str, str]
    listed: set[str]
    unknown_groups: dict[Path | None, Problem]


def defaults_list(stage: StageInfo, search: SearchPath, root: str, typed: Sequence[Override]) -> DefaultsList:
    """Expand the defaults lists. Files that are missing or invalid are added to `search.problems`.

    Args:
        root: The name of the primary config in `search.files`.
        typed: The command line's words about groups.

    Raises:
        ConfigError: Hydra rejects the lists.
    """
    only_presets = all(word.is_delete() or search.is_shipped(f"{word.key_or_group}/{word.value()}") for word in typed)
    # Otherwise Hydra's order is the same as ours, and no word may change which of the two wins.
    has_early_self = "_self_" in search.files[root].defaults[:-1]
    presets = _take_presets(stage, search, search.files[root]) if only_presets or has_early_self else {}
    while True:
        try:
            return _expand(stage, search, root, presets, typed)
        except MissingConfigException as error:
            name = str(error.missing_cfg_file)
            search.problems.append(_missing(stage, search, name, is_option=error.options is not None))
            search.files[name] = ConfigFile(Path(name))
        except (ConfigCompositionException, ValueError) as error:
            raise ConfigError(Problem("defaults", " ".join(str(error).split()))) from None
        except RecursionError:
            names = ", ".join(str(file.path) for file in search.files.values() if file.text and file.defaults)
            raise ConfigError(Problem("defaults", f"a file includes itself; check the lists of {names}")) from None


def entries_of_choice(stage: StageInfo, search: SearchPath, group: str, option: str) -> list[Entry]:
    """Return the files of one choice: a preset, and those that its own defaults list includes."""
    name = f"the choice {group}: {option}"
    search.files[name] = ConfigFile(Path(name), defaults=[f"{group}/{option}"], is_frozen=True)
    return [entry._replace(group=group) for entry in defaults_list(stage, search, name, []).entries]


def _take_presets(stage: StageInfo, search: SearchPath, primary: ConfigFile) -> dict[str, str]:
    """If a list names only shipped presets, remove and return them: they then take the place of the stage's own.

    Such files are older than composition by Hydra. Their values override the presets wherever `_self_` stands.
    """
    presets = {group: option for group, option, _ in primary.choices}
    if len(primary.choices) + primary.defaults.count("_self_") != len(primary.defaults):
        return {}
    for group, option in presets.items():
        if wrong_choice(stage, group, str(option)) or not search.is_shipped(f"{group}/{option}"):
            return {}
    primary.defaults = []
    return presets


def _expand(
    stage: StageInfo, search: SearchPath, root: str, presets: dict[str, str], typed: Sequence[Override]
) -> DefaultsList:
    """List the stage's groups that no file lists, then the user's files, then the presets of the command line."""
    overrides = Overrides(search, list(typed))
    typed_choices = dict(overrides.override_choices)

    def expand(name: str) -> list[Entry]:
        results = expand_defaults(search, name, overrides)
        overrides.append_group_defaults = []  # Hydra appends them to every root
        return [Entry(search.files[str(r.config_path)], r.package or "", r.override_key) for r in results]

    def expand_groups(groups: dict[str, str]) -> list[Entry]:
        name = f"the groups of `rlhf {stage.name}`"
        search.files[name] = ConfigFile(Path(name), defaults=[{group: option} for group, option in groups.items()])
        return expand(name)

    own = expand(root)
    listed = dict(overrides.known_choices)
    of_other_stages = {group: str(option) for group, option in typed_choices.items() if is_shipped_group(group)}
    choices = of_other_stages | default_choices(stage) | presets
    unlisted = {group: option for group, option in choices.items() if group not in listed}
    _read_default_presets(search, unlisted, overrides)
    last = expand_groups({group: unlisted[group] for group in typed_choices if group in unlisted})
    is_frozen = search.files[root].is_frozen  # then it needs only the changed groups
    needed = {*overrides.override_choices, *overrides.deletions} if is_frozen else {*unlisted}
    needed -= overrides.known_choices.keys()
    first = expand_groups({group: option for group, option in unlisted.items() if group in needed})
    typed_presets = [entry for entry in own if entry.group in typed_choices and entry.file.is_shipped]
    middle = [entry for entry in own if entry not in typed_presets]
    entries = [*middle, *first] if is_frozen else [*first, *middle]

    unknown_groups = _unknown_groups(stage, search, own, overrides)
    overrides.ensure_overrides_used()
    overrides.ensure_deletions_used()
    deleted = dict.fromkeys(overrides.deletions)
    by_recipes = [choice[:2] for file in search.files.values() if file.is_recipe for choice in file.choices]
    named = {group: option for group, option in listed.items() if (group, option) not in by_recipes}
    if not search.files[root].is_shipped:
        named = presets | named
    if named.get("lora") is None:  # Hydra's placeholder; only an override or a deletion turns LoRA off
        named.pop("lora", None)
    return DefaultsList(
        [entry for entry in [*entries, *typed_presets, *last] if entry.file.text],
        _as_text(overrides.known_choices | deleted),
        _as_text(named | overrides.override_choices | deleted),
        set(listed),
        unknown_groups,
    )


def _read_default_presets(search: SearchPath, choices: dict[str, str], overrides: Overrides) -> None:
    """Read the shipped file of each choice that no override names, so that a user's file cannot hide it."""
    for group in choices.keys() - overrides.override_choices.keys():
        name = f"{group}/{choices[group]}"
        if name not in search.files:
            search.read(name, search.directories[-1] / f"{name}.yaml")


def _as_text(choices: dict[str, object]) -> dict[str, str]:
    return {group: NO_CHOICE if option is None else str(option) for group, option in choices.items()}


def _unknown_groups(
    stage: StageInfo, search: SearchPath, own: Sequence[Entry], overrides: Overrides
) -> dict[Path | None, Problem]:
    """Problems with the shipped presets in the user's lists that are for other stages, by the preset's file."""
    chosen = [(entry.group, entry.file.path.stem) for entry in own if entry.group and entry.file.is_shipped]
    for group, metadata in overrides.override_metadata.items():
        if not metadata.used and HYDRA_PLUGIN.match(group):
            raise ConfigError(Problem(f"defaults.{group}", NO_PLUGINS))
        if not metadata.used and not metadata.external_override and is_shipped_group(group):
            metadata.used = True
            chosen.append((group, str(overrides.override_choices[group])))
    problems = {}
    for group, option in chosen:
        if is_shipped_group(group) and (wrong := wrong_choice(stage, group, option)):
            name = f"{group}/{option}"
            problems[search.find(name)] = Problem(f"defaults.{group}", f"{wrong} (in {search.place_of_entry(name)})")
    return problems


def _missing(stage: StageInfo, search: SearchPath, name: str, is_option: bool) -> Problem:
    group, _, option = name.rpartition("/")
    place = search.place_of_entry(name)
    where = f" (in {place})" if place else ""
    shipped = options(group, stage) if group in default_choices(stage) else search.get_group_options(group)
    allowed = sorted({*search.own_options(group), *shipped})
    if is_option and allowed:
        key = f"defaults.{group}" if place else group
        return Problem(key, f"has no option {option!r}; {nearest(option, allowed)}allowed: {', '.join(allowed)}{where}")
    searched = ", ".join([*map(str, search.own_directories), "the shipped configs"])
    return Problem("defaults", f"there is no {name}.yaml; {nearest(option, allowed)}searched: {searched}{where}")
