"""Compare the options of a command with those of a stored run."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from rlhf_cli.automatic.block import repeated_values
from rlhf_cli.compat.release import release_of_defaults
from rlhf_cli.compat.shown_reasoning import explain_conflict
from rlhf_cli.schema import STAGES, PpoMethodConfig, flatten, public
from rlhf_cli.schema.effects import CALL_OPTIONS, is_among, length_options, neutral_options
from rlhf_cli.schema.options import AUTO, collect
from rlhf_cli.schema.stages.ppo import LAG_CAP
from rlhf_cli.store.manifest import (
    with_derived_values,
)
from rlhf_cli.store.record import Manifest
from rlhf_cli.store.runs.stored_run import StoredRun


def compare_options(
    run_dir: Path, stored: dict[str, Any], new: dict[str, Any], manifest: Manifest, spelled: Callable[[str], str]
) -> tuple[dict[str, str], list[str]]:
    """(option -> a note for the user, for each allowed change; a line for each other option that differs).

    Texts are compared as they are with the variables of now: a new token in one of them is no other config. Paths are
    compared by their content.
    """
    before = _compared(with_derived_values(StoredRun.open(run_dir).located_config(new), manifest))
    after = _compared(with_derived_values(new, manifest))
    for options in (before, after):
        options["defaults_of"] = release_of_defaults(options["defaults_of"], manifest)
    before |= repeated_values(before, after, manifest)
    stage = STAGES[new["stage"]]
    neutral = neutral_options(collect(stage.config, new)[0])
    problems: list[str] = []
    notes = {}
    for key in sorted(before.keys() | after.keys()):
        absent = "unset" if "_kwargs." in key else None  # None is not the default of a user's function
        was, now = before.get(key, absent), after.get(key, absent)
        if was == now or is_among(key, neutral) or (not was and not now and {} in (was, now)):
            continue
        name = spelled(key)
        if (
            key in length_options(stage.config)
            and isinstance(was, int | float)
            and isinstance(now, int | float)
            and now > was
        ):
            notes[name] = f"{name} is increased from {was} to {now}"
        elif key.startswith(stage.may_change):
            notes[key] = f"{key} has changed; {stage.change_note}"
        else:
            problems += _describe_change(name, was, now, run_dir)
    return notes, problems


def _describe_change(name: str, was: Any, now: Any, run_dir: Path) -> Iterator[str]:
    """A line for each single value that differs, also within a list and its sections."""
    if was == now:
        return
    are_lists = isinstance(was, list) and isinstance(now, list)
    if are_lists and len(was) == len(now):
        for index, pair in enumerate(zip(was, now, strict=True)):
            yield from _describe_change(f"{name}[{index}]", pair[0], pair[1], run_dir)
    elif are_lists and any(isinstance(entry, dict) for entry in [*was, *now]):
        yield f"{name}: the number of entries was {len(was)} in this run, now {len(now)}"
    elif isinstance(was, dict) and isinstance(now, dict):
        for key in was | now:
            if key == "show_reasoning" and (explanation := explain_conflict(run_dir, was, now)):
                yield f"{name}.{key}: {explanation}"
                continue
            yield from _describe_change(f"{name}.{key}", was.get(key, "unset"), now.get(key, "unset"), run_dir)
    elif public(was) == public(now):
        advice = f"If only an access token has changed, update it in {run_dir / 'config.yaml'} too"
        reference = "a token given as ${oc.env:NAME} may change at any time"
        yield f"{name}: a URL has a different query than in this run. {advice}; {reference}"
    else:
        yield f"{name}: was {public(was)!r} in this run, now {public(now)!r}"


def _compared(values: dict[str, Any]) -> dict[str, Any]:
    """The options by full name, without those of reward sources that may differ, and with a lag's default cap."""
    flat = dict(flatten(values))
    if isinstance(sources := flat.get("reward.sources"), list):
        flat["reward.sources"] = [source | dict.fromkeys(CALL_OPTIONS) for source in sources]
    if flat.get("ppo.kl_coef") == AUTO:  # as releases up to 0.6.0 stored it; reward.normalize tells its scale
        flat["ppo.kl_coef"] = float(PpoMethodConfig.kl_coef)
    if flat.get("ppo.lag"):
        flat["ppo.importance_cap"] = flat.get("ppo.importance_cap") or LAG_CAP
    return flat
