"""The settings that a run started with, and how they fill in whatever a later command leaves unset.

Defaults, groups and shipped recipes change between releases, so a resumed run takes its values from its config.yaml.
Only what the user sets is compared with them (`store/runs/differences.py`).
"""

from __future__ import annotations

import copy
import dataclasses
import json
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from rlhf_cli.compat.old_defaults import BY_RELEASE
from rlhf_cli.config.choices import Origin, newly_chosen
from rlhf_cli.errors import ModelError
from rlhf_cli.options.schema import STAGES, LaunchConfig, flatten, public, to_dict
from rlhf_cli.options.schema.effects import CALL_OPTIONS
from rlhf_cli.options.schema.options import is_unset, item_class
from rlhf_cli.options.schema.upgrade import contains, is_list_of_sections, reset_unread
from rlhf_cli.store.manifest import has_result
from rlhf_cli.store.runs.stored_run import StoredRun
from rlhf_cli.store.versions import other_lengths

# These describe one start of a run (where, on which nodes, what it uploads), and are never taken from an earlier one.
PER_START = (
    "export.push_to_hub",
    "export.private",
    "run_dir",
    "resume",
    *(f"launch.{field.name}" for field in dataclasses.fields(LaunchConfig) if field.name != "timeout"),
)
PLANNED = ("micro_batch_size", "batch_size", "tensor_parallel")  # the memory plan chooses them at every start
MAX_LISTED = 8


def restore(
    values: dict[str, Any], origin: Origin, run_dir: Path, spelled: Callable[[str], str], is_branch: bool = False
) -> tuple[dict[str, Any], list[str]]:
    """Replace every value that the user did not set by the one stored in `run_dir`.

    Args:
        values: The config as composed from today's defaults.
        origin: What the user set.
        run_dir: A run that has made progress.
        spelled: The name of an option in the note.
        is_branch: The config is that of a new run that continues `run_dir`.

    Returns:
        The config to run with, and a note for the user if it differs from `values`, or a branch from its parent.
    """
    run = StoredRun.open(run_dir)
    stored = run.config
    if stored["stage"] != values["stage"]:
        return values, []  # rejected when the run directory is opened
    with suppress(ModelError):  # a corrupt manifest
        stored = run.located_config(values)
    stage = STAGES[origin.command]
    given = copy.deepcopy(origin.given)
    is_complete = values["resume"] == "redo" and not is_branch
    for key in (*PER_START, *newly_chosen(origin, run_dir, stored, is_complete, is_branch)):
        mark_given(given, key)
    restored = reset_unread(
        stage.config, _overlay(stage.config, values, stored, given, is_complete or is_branch), origin.given
    )
    if is_complete and "reward" in stored:
        _keep_old_source_defaults(restored, stored, origin.given)

    other = dict(flatten(stored if is_branch else values))
    differing = {key: value for key, value in flatten(restored) if other.get(key) != value and key not in PER_START}
    kept = [_describe(spelled(key), value) for key, value in differing.items()]
    notes = _keep_extension(run, restored, spelled) if is_complete else []
    if not kept:
        return restored, notes
    more = f" and {len(kept) - MAX_LISTED} more in config.yaml" if len(kept) > MAX_LISTED else ""
    head = "the branch keeps its algorithm and settings, except" if is_branch else "keeps its stored settings"
    return restored, [f"{run_dir}: {head}: {', '.join(kept[:MAX_LISTED])}{more}", *notes]


def _keep_extension(run: StoredRun, values: dict[str, Any], spelled: Callable[[str], str]) -> list[str]:
    """For resume=redo: a length from which the run was extended stands for the current one, unless the run has failed.

    Returns:
        A note for each option that was changed in `values`.
    """
    if run.manifest.get("status") == "failed":
        return []
    notes = []
    for key, earlier in run.manifest.get("extended_from", {}).items():
        section, _, name = key.partition(".")
        requested = values[section][name]
        current = run.config[section][name]
        if requested in earlier and requested != current:
            values[section][name] = current
            kept = f"keeps its extension from {requested} to {current} ({spelled(key)})"
            if any(map(has_result, other_lengths(run.path))):
                kept += "; to return to the shorter run, rename this one"
            notes.append(f"{run.path}: {kept}")
    return notes


def _keep_old_source_defaults(values: dict[str, Any], stored: dict[str, Any], given: Any) -> None:
    """For resume=redo, which takes the whole list of sources from the command: a new default is no change."""
    for index, (source, old) in enumerate(zip(values["reward"]["sources"], stored["reward"]["sources"], strict=False)):
        for name, default in BY_RELEASE["0.5.0"].reward_source.items():
            is_omitted = not contains(given, ["reward", "sources", str(index), name])
            if is_omitted and old[name] == default and stored["defaults_of"] == "0.5.0":
                source[name] = default


def _describe(key: str, value: Any) -> str:
    if isinstance(value, list) and any(isinstance(entry, Mapping) for entry in value):
        return key
    return f"{key}={json.dumps(public(value), ensure_ascii=False)}"


def mark_given(given: dict[str, Any], key: str) -> None:
    """Note that the user has set all of an option or a section."""
    *sections, name = key.split(".")
    for section in sections:
        given = given.setdefault(section, {})
        if not isinstance(given, dict):  # the whole section is given already
            return
    given[name] = None


def _overlay(
    schema: Any, today: Mapping[str, Any], stored: Any, given: Any, is_complete: bool = False
) -> dict[str, Any]:
    """One section: today's values where they are given, and the stored ones elsewhere.

    Args:
        is_complete: A given `auto` replaces a stored number, rather than standing for it.
    """
    if not (isinstance(given, Mapping) and isinstance(stored, Mapping)):
        return dict(today)
    result: dict[str, Any] = {}
    for field in dataclasses.fields(schema):
        name = field.name
        if dataclasses.is_dataclass(field.type):
            result[name] = _overlay(field.type, today[name], stored[name], given.get(name, {}), is_complete)
        elif name not in given:
            result[name] = stored[name]
        elif is_unset(field, today[name]) and name not in PLANNED and not is_complete:
            result[name] = stored[name]  # the run has made this choice already
        elif item := item_class(field.type):
            result[name] = _overlay_entries(item, today[name], stored[name], given[name])
        else:
            result[name] = _overlay_mapping(today[name], stored[name], given[name])
    return result


def _overlay_entries(schema: type, today: list[Any], stored: Any, given: Any) -> list[Any]:
    """A list of sections, such as reward.sources. An entry that contradicts the stored one in its place is new."""
    if not (is_list_of_sections(given) and is_list_of_sections(stored) and len(given) == len(today)):
        return today
    result = list(today)
    for index, (entry, stored_entry, given_entry) in enumerate(zip(today, stored, given, strict=False)):
        if all(entry.get(name) == stored_entry.get(name) for name in given_entry if name not in CALL_OPTIONS):
            result[index] = _overlay(schema, entry, stored_entry, given_entry)
    return result


def _overlay_mapping(today: Any, stored: Any, given: Any) -> Any:
    """One option. Free-form mappings, such as deepspeed.json, can be set key by key."""
    if not (given and all(isinstance(value, Mapping) for value in (today, stored, given))):
        return today
    changed = {key: _overlay_mapping(today[key], stored.get(key), given[key]) for key in given if key in today}
    return {**stored, **changed}


def assigned(schema: Any, values: Mapping[str, Any], initial: Mapping[str, Any], given: Any) -> Any:
    """Add to `given` the options of a config that a Python program has changed from their `initial` values."""
    if not isinstance(given, Mapping):
        return given
    result = dict(given)
    for field in dataclasses.fields(schema):
        name = field.name
        if values[name] == initial[name]:
            continue
        if dataclasses.is_dataclass(field.type):
            result[name] = assigned(field.type, values[name], initial[name], given.get(name, {}))
        elif item := item_class(field.type):
            result[name] = [assigned(item, entry, to_dict(item()), {}) for entry in values[name]]
        else:
            result[name] = None
    return result
