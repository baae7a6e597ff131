"""choices.json: the command, the recipe, the groups and the names of the options that a run was started with.

On resume, it tells a shipped file that has changed, which the run ignores, from the choice of another file, and
a removed line or argument from an option that was never set.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from datetime import datetime
from itertools import chain, repeat
from pathlib import Path
from typing import Any, NamedTuple

from rlhf_cli.common.files import read_yaml, write_json
from rlhf_cli.config.layers import USER, Source
from rlhf_cli.config.merge import Merged
from rlhf_cli.config.recipes import find_recipe, group_config, options
from rlhf_cli.errors import ConfigError, Problem
from rlhf_cli.options.automatic.composed import CHOICES, Chosen
from rlhf_cli.options.automatic.table import composed_inputs
from rlhf_cli.options.schema import StageInfo, flatten
from rlhf_cli.options.schema.edits import contains, option_in, overlap
from rlhf_cli.options.schema.options import is_unset, item_class
from rlhf_cli.options.schema.sections import mapping
from rlhf_cli.store.run_files import read_choices

CHOICES_VERSION = 1
# Groups that only decide how the work is laid out on the hardware.
LAYOUT_GROUPS = ("deepspeed", "launch")
MAX_RECIPE_EDITS = 2  # so many differing values never make a recipe another one


class Origin(NamedTuple):
    """Where the values of a composed config came from.

    recipe: the shipped recipe, if one was named; groups: the group choices that the user named; typed_groups: those of
    the command line; file_arguments: the keys of the arguments that name the user's files; time: that of `${now:...}`,
    if a value has it; line: the command for a shell, without secrets; repeated: the run whose config.yaml is its conf=;
    chosen: the automatic values that the config has already; deepspeed_file: the JSON file that takes the place of that
    group; run_dir_time: the patterns of `${now:...}` in `run_dir`; copied: the run whose values a program has taken to
    another directory; words: those of `line`, or of the chain that the stage is part of; history: that of the run
    which wrote its conf=, according to that file.
    """

    merged: Merged
    recipe: str | None = None
    groups: dict[str, str] = {}
    typed_groups: Collection[str] = ()
    file_arguments: Collection[str] = ()
    time: datetime | None = None
    line: str = ""
    repeated: Path | None = None
    chosen: Chosen | None = None
    deepspeed_file: Path | None = None
    run_dir_time: str = ""
    copied: Path | None = None
    words: Sequence[str] = ()
    history: Sequence[str] = ()


def record_choices(run_dir: Path, origin: Origin, is_new: bool) -> None:
    """Remember the recipe and groups of a run, to tell a changed recipe file from the choice of another recipe."""
    merged = origin.merged
    given = given_options(merged)
    last = {"last_command": {"stage": merged.stage.name, "words": origin.words} if origin.words else None}
    if is_new:
        choices = {"command": merged.stage.name, "line": origin.line, "recipe": origin.recipe, "groups": origin.groups}
        fixed = (composed_inputs(merged.stage.stage) & merged.stage.options.keys()) - merged.options_from(Source.RULE)
        automatic = origin.chosen and origin.chosen.to_json() | {"set_options": sorted(fixed)}
        rest: dict[str, Any] = {
            "given": sorted(given),
            "time": origin.time and origin.time.isoformat(),
            "automatic": automatic,
        }
        rest |= {"files": _from_files(origin), "named": named_in_entries(merged.stage, merged.raw)}
        write_json(run_dir / CHOICES, {"version": CHOICES_VERSION, **choices, **rest, **last})
    elif recorded := read_choices(run_dir):
        replaced = ["deepspeed"] if origin.deepspeed_file else []
        if "files" not in recorded or _names_same_files(origin, recorded):
            replaced += recorded.get("files", {}).get("groups", [])
            recorded["files"] = _from_files(origin)
        groups = {group: choice for group, choice in recorded["groups"].items() if group not in replaced}
        given.update(recorded.get("given", []))
        named = recorded.setdefault("named", {})
        for key, entries in named_in_entries(merged.stage, merged.own_values).items():
            earlier = chain(named.get(key, ()), repeat(()))
            named[key] = [sorted({*names, *old_names}) for names, old_names in zip(entries, earlier, strict=False)]
        write_json(run_dir / CHOICES, recorded | last | {"groups": groups | origin.groups, "given": sorted(given)})


def given_options(merged: Merged) -> set[str]:
    """Return the options that the user sets."""
    given = merged.options_from(Source.REPEATED, *USER)
    return given | {key for key in merged.stage.options if contains(merged.own_values, key.split("."))}  # such as ~KEY


def named_in_entries(stage: StageInfo, values: Mapping[str, Any]) -> dict[str, list[list[str]]]:
    """Return the options that are written in each entry of the lists of sections among these nested values."""
    lists = {key: option_in(values, key) for key, field in stage.options.items() if item_class(field.type)}
    return {key: [sorted(mapping(entry)) for entry in value] for key, value in lists.items() if isinstance(value, list)}


def _from_files(origin: Origin) -> dict[str, list[str]]:
    """Return the arguments that name the user's files, and the keys and groups to which these give a value."""
    stage = origin.merged.stage
    merged = Merged(stage, [layer for layer in origin.merged.layers if layer.source in (Source.SHIPPED, *USER)])
    automatic = [key for key, field in stage.options.items() if is_unset(field, option_in(merged.raw, key))]
    keys = [key for key, layer in merged.winners.items() if layer.source is Source.FILE and key not in automatic]
    groups = [group for group in origin.groups if group not in origin.typed_groups]
    return {"arguments": list(origin.file_arguments), "keys": keys, "groups": groups}


def _names_same_files(origin: Origin, recorded: Mapping[str, Any]) -> bool:
    """Return whether a command names the user's files again. One without their inputs only adds to the run."""
    files = recorded.get("files")
    if files is None or not {*files["arguments"]} <= {*origin.file_arguments}:
        return False
    inputs = required_options(origin.merged.stage).intersection(files["keys"])
    return not inputs or bool(inputs & origin.merged.options_from(*USER))


def required_options(stage: StageInfo) -> set[str]:
    return {problem.key for problem in Merged(stage, []).checked[2]}


def edited_in_files(origin: Origin, run_dir: Path) -> set[str]:
    """Return the options that had their value from a line that the user's files no longer have."""
    recorded = read_choices(run_dir)
    if not (recorded and _names_same_files(origin, recorded)):
        return set()
    stage = origin.merged.stage
    files = recorded["files"]
    if "conf" in files["arguments"] and origin.recipe != recorded["recipe"]:
        return set(stage.options)
    groups = [group for group in files["groups"] if origin.groups.get(group) != recorded["groups"].get(group)]
    return _options_of(stage, {*files["keys"]} - {*_from_files(origin)["keys"]}, groups)


def earlier_options(origin: Origin, run_dir: Path) -> set[str]:
    """Return the options that earlier commands have set, by name or with a choice that this command lacks."""
    recorded = read_choices(run_dir)
    if recorded is None:
        return set()
    if recorded["recipe"] and not origin.recipe:
        return set(origin.merged.stage.options)
    return _options_of(origin.merged.stage, recorded.get("given", []), recorded["groups"].keys() - origin.groups)


def set_options(run_dir: Path) -> set[str]:
    """Return the inputs of the rules for which a run did not take an automatic value."""
    return set(option_in(read_choices(run_dir), "automatic.set_options") or ())


def started_at(run_dir: Path) -> datetime | None:
    """The time that `${now:...}` had when the run was started."""
    time = (read_choices(run_dir) or {}).get("time")
    return datetime.fromisoformat(time) if time else None


def newly_chosen(
    origin: Origin, run_dir: Path, stored: Mapping[str, Any], is_complete: bool, is_branch: bool
) -> set[str]:
    """Return the options that the user sets by naming a recipe or group that the run was not started with.

    Args:
        is_complete: The command names all that the user wants, so leaving out an earlier choice or option is a change.
        is_branch: Nothing compares the result with the run, so no option that the user left out may count as set.
    """
    stage = origin.merged.stage
    given_before = []
    if recorded := read_choices(run_dir):
        is_other_recipe = _names_other_recipe(origin, recorded, is_complete, is_branch)
        before = recorded["groups"]
        compared = {*origin.groups, *before} if is_complete else origin.groups
        groups = [group for group in compared if before.get(group) != origin.groups.get(group)]
        # What one of the user's own files has set is unset by the choice of another file.
        left_own_file = any(before[group] not in options(group, stage) for group in groups if group in before)
        if is_complete or (left_own_file and not is_branch):
            given_before = recorded.get("given", [])
    else:
        is_other_recipe, groups = _evident_changes(stage, origin, stored)
    if is_other_recipe and is_branch:
        wrong = f"{run_dir} was not started with the recipe {origin.recipe} of `rlhf {stage.name}`"
        raise ConfigError(Problem("conf", f"{wrong}. A branch takes that run's settings; set only those that differ"))
    return set(stage.options) if is_other_recipe else _options_of(stage, given_before, groups)


def _names_other_recipe(origin: Origin, recorded: Mapping[str, Any], is_complete: bool, is_branch: bool) -> bool:
    """Return whether a command chooses another recipe or algorithm than the one in choices.json."""
    # `rlhf ppo` and `rlhf grpo` choose an algorithm only in a command that could start a run on its own.
    stands_alone = bool(origin.recipe) or (origin.merged.source("model.path") >= Source.REPEATED and not is_branch)
    if stands_alone and origin.merged.stage.name != recorded["command"]:
        return True
    if origin.recipe is None and not is_complete:
        return False
    return origin.recipe != recorded["recipe"]


def _options_of(stage: StageInfo, keys: Collection[str], groups: Collection[str]) -> set[str]:
    """Return the options of these keys, and of any choice of these groups, since a new choice resets the others'."""
    presets = (group_config(group, choice) for group in groups for choice in options(group, stage))
    keys = {*keys, *(key for preset in presets for key, _ in flatten(preset))}
    return {option for option in stage.options if any(overlap(key, option) for key in keys)}


def _evident_changes(stage: StageInfo, origin: Origin, stored: Mapping[str, Any]) -> tuple[bool, list[str]]:
    """For a run without choices.json: whether it clearly had another recipe, and the groups that clearly differed.

    A few differing values prove nothing, because the files may have changed since the run started.
    """
    stored_values = dict(flatten(stored))
    given = dict(flatten(origin.merged.own_values))

    def compare(values: Mapping[str, Any]) -> tuple[set[str], set[str]]:
        """The keys that agree with the stored config, and those that differ."""
        comparable = {key: value for key, value in flatten(values) if key in stored_values and key not in given}
        agreeing = {key for key, value in comparable.items() if value == stored_values[key]}
        return agreeing, comparable.keys() - agreeing

    def fits_another_choice(group: str) -> bool:
        _, differing = compare(group_config(group, origin.groups[group]))
        others = (compare(group_config(group, choice)) for choice in options(group, stage))
        return any(differing & agreeing and not own_differing for agreeing, own_differing in others)

    agreeing, differing = compare(read_yaml(find_recipe(stage, origin.recipe)) if origin.recipe else {})
    is_other_recipe = len(differing) > max(len(agreeing), MAX_RECIPE_EDITS)
    presets = [group for group, choice in origin.groups.items() if choice in options(group, stage)]
    return is_other_recipe, [group for group in presets if group in LAYOUT_GROUPS or fits_another_choice(group)]
