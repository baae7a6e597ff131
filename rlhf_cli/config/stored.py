"""The layer of a stored run, which fills in whatever a later command leaves unset.

Defaults, groups and shipped recipes change between releases, so a resumed run takes its values from its config.yaml.
Only what the user sets, or no longer sets, is compared with them (`runs/differences.py`).
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import chain, repeat
from pathlib import Path
from typing import Any

from rlhf_cli.config import choices
from rlhf_cli.config.choices import Origin
from rlhf_cli.config.layers import Layer, Source
from rlhf_cli.config.merge import Merged
from rlhf_cli.config.search_path import ConfigFile
from rlhf_cli.errors import ModelError
from rlhf_cli.options.automatic.composed import read_chosen
from rlhf_cli.options.automatic.rule import is_automatic
from rlhf_cli.options.automatic.table import composed_inputs
from rlhf_cli.options.schema import LaunchConfig, flatten, public
from rlhf_cli.options.schema.edits import option_in, with_options
from rlhf_cli.options.schema.effects import CALL_OPTIONS, neutral_options, without_call_options
from rlhf_cli.options.schema.options import is_unset
from rlhf_cli.options.schema.unread import reset_unread
from rlhf_cli.runs.stored_run import StoredRun
from rlhf_cli.store.layout import RUN_CONFIG
from rlhf_cli.store.manifest import has_result
from rlhf_cli.store.run_files import read_choices
from rlhf_cli.store.versions import other_lengths

# These describe one start of a run (where, on which nodes, what it uploads), and are never taken from an earlier one.
PER_START = (
    "export.push_to_hub",
    "export.private",
    "run_dir",
    "resume",
    *(f"launch.{field.name}" for field in dataclasses.fields(LaunchConfig) if field.name != "timeout"),
)
PLANNED = (".micro_batch_size", ".batch_size", ".tensor_parallel")  # the memory plan chooses them at every start
MAX_LISTED = 8


def over_run(origin: Origin, run_dir: Path, source: Source) -> tuple[Merged, list[str]]:
    """Put the values of a run that has made progress below the layers of a command.

    Args:
        source: STORED if the command resumes the run, and INHERITED if it branches from it.

    Returns:
        The layers, and a note for the user if the run changes the command's values, or a branch those of its parent.
    """
    fresh = origin.merged
    stage = fresh.stage
    run = StoredRun.open(run_dir)
    stored = run.config
    if stored["stage"] != stage.stage:
        return fresh, []  # rejected when the run directory is opened
    with suppress(ModelError):  # a corrupt manifest
        stored = run.located_config(fresh.values)
    is_branch = source is Source.INHERITED
    is_complete = fresh.values["resume"] == "redo" and not is_branch
    dropped = {*PER_START} if is_branch else _dropped(origin, run, stored, is_complete)
    usable = {key: value for key, value in fresh.differences(stored).items() if key not in dropped}
    chosen = choices.newly_chosen(origin, run_dir, stored, is_complete, is_branch)
    by_rules = fresh.options_from(Source.RULE) & usable.keys()
    kept = {key: value for key, value in usable.items() if key not in chosen or (is_complete and key in by_rules)}
    merged = Merged(stage, [Layer.of(kept, source)._replace(file=ConfigFile(run_dir / RUN_CONFIG)), *fresh.layers])
    # A rule may have replaced a value of conf=RUN/config.yaml, which stands above this layer.
    merged = merged.with_options({key: kept[key] for key in merged.options_from(Source.RULE) & kept.keys()}, source)
    if not (is_complete or is_branch):  # `auto` stands for the choice that the run has made
        automatic = [key for key in usable if is_unset(stage.options[key], option_in(merged.values, key))]
        merged = merged.with_options({key: usable[key] for key in automatic if not key.endswith(PLANNED)}, source)
    values = _with_stored_entries(merged.values, fresh, run_dir, stored)
    values = reset_unread(stage.config, values, fresh.own_values)
    notes = _kept_settings(run_dir, values, fresh, stored if is_branch else None)
    if is_complete:
        notes += _keep_extension(run, values, fresh.spelling.shown)
    rates = {} if is_branch or values["resume"] == "edited" else _changed_rates(run, values)
    if rates:
        replaced = f"keeps {_listed(rates, fresh)}, which has replaced this command's rate"
        notes.append(f"{run_dir}: {replaced}; to train at the old rate, use another run_dir")
    return merged.with_options(merged.differences(values) | rates, source), notes


def _removed_arguments(origin: Origin, run: StoredRun, stored: dict[str, Any]) -> set[str]:
    """Return the options that affect the result, and that a command which could start a run no longer sets."""
    fresh = origin.merged
    config, _, unmet = fresh.checked
    if choices.required_options(fresh.stage) & {problem.key for problem in unmet}:
        return set()
    # A mapping that is still set may have lost one of its keys.
    still_set = {key for key in choices.given_options(fresh) if not isinstance(option_in(stored, key), dict)}
    kept = {*still_set, *neutral_options(config), *_changed_rates(run, fresh.values)}
    return (choices.earlier_options(origin, run.path) - kept) & fresh.differences(stored).keys()


def _with_stored_entries(
    values: dict[str, Any], fresh: Merged, run_dir: Path, stored: dict[str, Any]
) -> dict[str, Any]:
    """In each entry of a list that agrees with the stored one, keep the options that no command has set."""
    named_before = option_in(read_choices(run_dir), "named") or {}
    stage = fresh.stage
    for key, named in choices.named_in_entries(stage, fresh.raw).items():
        if fresh.source(key) < Source.REPEATED:
            continue
        entries = list(option_in(values, key))
        earlier = chain(named_before.get(key, ()), repeat(()))
        rows = zip(entries, option_in(stored, key), named, earlier, strict=False)
        for index, (entry, old, names, old_names) in enumerate(rows):
            if all(entry.get(name) == old.get(name) for name in (*names, *old_names) if name not in CALL_OPTIONS):
                entries[index] = old | {name: entry[name] for name in (*names, *old_names) if name in entry}
        values = with_options(values, {key: entries})
    return values


def _dropped(origin: Origin, run: StoredRun, stored: dict[str, Any], is_complete: bool) -> set[str]:
    """Return the options that have the command's value even if it leaves them to a default or a rule.

    The rules choose again only if the user has changed what they read, so a changed rule does not reach a run.
    """
    dropped = {*PER_START, *choices.edited_in_files(origin, run.path)}
    if not is_complete:
        dropped |= _removed_arguments(origin, run, stored)
    changed = dropped | (_changed_by_user(origin, run.path, stored) if is_complete else set())
    if inputs := changed & composed_inputs(stored["stage"]):
        dropped |= inputs
        for chosen in filter(None, (origin.chosen, read_chosen(run.path))):
            dropped.update(chosen.replaced)
    return dropped


def _changed_by_user(origin: Origin, run_dir: Path, stored: dict[str, Any]) -> set[str]:
    """Return the options that a complete command has newly set, has left out, or sets to another value."""
    fresh = origin.merged
    now = choices.given_options(fresh)
    before = option_in(read_choices(run_dir), "given")
    values = _with_stored_entries(fresh.values, fresh, run_dir, stored)
    typed = now - fresh.options_from(Source.RULE)
    changed = {key for key in typed if without_call_options(values, key) != without_call_options(stored, key)}
    changed |= now.symmetric_difference(now if before is None else before)
    changed |= choices.newly_chosen(origin, run_dir, stored, is_complete=True, is_branch=False) - now
    return changed.difference(neutral_options(fresh.checked[0]))


def _kept_settings(run_dir: Path, values: dict[str, Any], fresh: Merged, parent: dict[str, Any] | None) -> list[str]:
    other = dict(flatten(parent or fresh.values))
    differing = {key: value for key, value in flatten(values) if other.get(key) != value and key not in PER_START}
    head = "the branch keeps its algorithm and settings, except" if parent else "keeps its stored settings"
    return [f"{run_dir}: {head}: {_listed(differing, fresh)}"] if differing else []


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


def _changed_rates(run: StoredRun, values: dict[str, Any]) -> dict[str, float]:
    """Return the current learning rates in place of a command's earlier ones, so that a script keeps its run."""
    rates = {}
    for change in run.manifest.get("rate_changes", []):
        key = change["option"]
        requested = option_in(values, key)
        current = option_in(run.config, key)
        is_earlier = change["was_automatic"] if is_automatic(key, requested) else requested == change["before"]
        if is_earlier and requested != current:
            rates[key] = current
    return rates


def _listed(options: Mapping[str, Any], merged: Merged) -> str:
    settings = [_describe(merged.spelling.shown(key), value) for key, value in options.items()]
    more = f" and {len(settings) - MAX_LISTED} more in config.yaml" if len(settings) > MAX_LISTED else ""
    return ", ".join(settings[:MAX_LISTED]) + more


def _describe(key: str, value: Any) -> str:
    if isinstance(value, list) and any(isinstance(entry, Mapping) for entry in value):
        return key
    return f"{key}={json.dumps(public(value, key), ensure_ascii=False)}"
