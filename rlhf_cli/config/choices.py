"""choices.json: the command, the recipe, the groups and the names of the options that a run was started with.

On resume, it tells a shipped file that has changed, which the run ignores, from the choice of another file.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from datetime import datetime
from pathlib import Path
from typing import Any, NamedTuple

from rlhf_cli.common.files import read_yaml, write_json
from rlhf_cli.config.recipes import find_recipe, group_config, options
from rlhf_cli.errors import ConfigError, Problem
from rlhf_cli.options.automatic.composed import CHOICES, Chosen
from rlhf_cli.options.schema import STAGES, StageInfo, flatten, known_keys

CHOICES_VERSION = 1
# Groups that only decide how the work is laid out on the hardware.
LAYOUT_GROUPS = ("deepspeed", "launch")
MAX_RECIPE_EDITS = 2  # so many differing values never make a recipe another one


class Origin(NamedTuple):
    """Where the values of a composed config came from.

    command: the stage as typed (`grpo` and `ppo` share a schema); recipe: the shipped recipe, if one was named;
    groups: the group choices that the user named; given: the nested values from the command line and the user's files;
    time: that of `${now:...}`, if a value has it; line: the command for a shell, without secrets; repeated: the run
    whose config.yaml is its conf=; chosen: the automatic values that the config has already; deepspeed_file: the
    JSON file that takes the place of that group; run_dir_time: the patterns of `${now:...}` in `run_dir`.
    """

    command: str
    recipe: str | None
    groups: dict[str, str]
    given: dict[str, Any]
    time: datetime | None = None
    line: str = ""
    repeated: Path | None = None
    chosen: Chosen | None = None
    deepspeed_file: Path | None = None
    run_dir_time: str = ""


def record_choices(run_dir: Path, origin: Origin, is_new: bool) -> None:
    """Remember the recipe and groups of a run, to tell a changed recipe file from the choice of another recipe."""
    path = run_dir / CHOICES
    if is_new:
        choices = {"command": origin.command, "line": origin.line, "recipe": origin.recipe, "groups": origin.groups}
        time = origin.time and origin.time.isoformat()
        rest = {"given": _given_options(origin), "time": time, "automatic": origin.chosen and origin.chosen.to_json()}
        write_json(path, {"version": CHOICES_VERSION, **choices, **rest})
    elif recorded := _read_choices(run_dir):
        given = sorted({*recorded.get("given", []), *_given_options(origin)})
        groups = recorded["groups"] | origin.groups
        if origin.deepspeed_file:
            groups.pop("deepspeed", None)
        write_json(path, recorded | {"groups": groups, "given": given})


def started_at(run_dir: Path) -> datetime | None:
    """The time that `${now:...}` had when the run was started."""
    time = (_read_choices(run_dir) or {}).get("time")
    return datetime.fromisoformat(time) if time else None


def _given_options(origin: Origin) -> list[str]:
    keys = [f"{key}." for key, _ in flatten(origin.given)]
    names = (f"{option}." for option in STAGES[origin.command].options)
    return sorted(name[:-1] for name in names if any(key.startswith(name) or name.startswith(key) for key in keys))


def _read_choices(run_dir: Path) -> dict[str, Any] | None:
    """None for a run that predates the file, or whose file is corrupt."""
    try:
        recorded = json.loads((run_dir / CHOICES).read_text(encoding="utf-8"))
        is_valid = {"command", "recipe"} <= recorded.keys() and isinstance(recorded["groups"], dict)
    except (OSError, ValueError, KeyError, AttributeError):
        return None
    return recorded if is_valid else None


def newly_chosen(
    origin: Origin, run_dir: Path, stored: Mapping[str, Any], is_complete: bool, is_branch: bool
) -> list[str]:
    """Return the options that the user sets by naming a recipe or group that the run was not started with.

    Args:
        is_complete: The command names all that the user wants, so leaving out an earlier choice or option is a change.
        is_branch: Nothing compares the result with the run, so no option that the user left out may count as set.
    """
    stage = STAGES[origin.command]
    known = list(known_keys(stage.config))
    given_before = []
    if recorded := _read_choices(run_dir):
        is_other_recipe = _names_other_recipe(origin, recorded, is_complete, is_branch)
        before = recorded["groups"]
        groups = _changed_groups(before, origin.groups, is_complete)
        # What one of the user's own files has set is unset by the choice of another file.
        left_own_file = any(before[group] not in options(group, stage) for group in groups if group in before)
        if is_complete or (left_own_file and not is_branch):
            given_before = recorded.get("given", [])
    else:
        is_other_recipe, groups = _evident_changes(stage, origin, stored)
    if is_other_recipe and is_branch:
        wrong = f"{run_dir} was not started with the recipe {origin.recipe} of `rlhf {origin.command}`"
        raise ConfigError(Problem("conf", f"{wrong}. A branch takes that run's settings; set only those that differ"))
    if is_other_recipe:
        return known
    keys = _keys_of_groups(stage, groups) | set(given_before)
    return [option for option in known if any(f"{key}.".startswith(f"{option}.") for key in keys)]


def _names_other_recipe(origin: Origin, recorded: Mapping[str, Any], is_complete: bool, is_branch: bool) -> bool:
    """Return whether a command chooses another recipe or algorithm than the one in choices.json."""
    # `rlhf ppo` and `rlhf grpo` choose an algorithm only in a command that could start a run on its own.
    stands_alone = bool(origin.recipe) or ("model.path" in _given_options(origin) and not is_branch)
    if stands_alone and origin.command != recorded["command"]:
        return True
    if origin.recipe is None and not is_complete:
        return False
    return origin.recipe != recorded["recipe"]


def _changed_groups(before: Mapping[str, str], now: Mapping[str, str], is_complete: bool) -> list[str]:
    """Return the groups whose choice differs. An omitted group counts only in a complete command."""
    compared = {*now, *before} if is_complete else now
    return [group for group in compared if before.get(group) != now.get(group)]


def _keys_of_groups(stage: StageInfo, groups: list[str]) -> set[str]:
    """Return the keys that any choice of these groups sets, since a new choice resets the keys of the others."""
    presets = (group_config(group, choice) for group in groups for choice in options(group, stage))
    return {key for preset in presets for key, _ in flatten(preset)}


def _evident_changes(stage: StageInfo, origin: Origin, stored: Mapping[str, Any]) -> tuple[bool, list[str]]:
    """For a run without choices.json: whether it clearly had another recipe, and the groups that clearly differed.

    A few differing values prove nothing, because the files may have changed since the run started.
    """
    stored_values = dict(flatten(stored))
    given = dict(flatten(origin.given))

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
