"""The rules by which earlier releases merged the layers of a command, for their runs and for `defaults_of`."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from rlhf_cli.compat.old_defaults import BY_RELEASE
from rlhf_cli.compat.release import started_before
from rlhf_cli.errors import ModelError, Problem
from rlhf_cli.options.schema import flatten, public
from rlhf_cli.options.schema.edits import option_in, with_options
from rlhf_cli.options.schema.effects import CALL_OPTIONS
from rlhf_cli.options.schema.upgrade import is_list_of_sections

SOURCES = "reward.sources"
LISTS = (SOURCES, "reward.rules", "environment.tools")


class MergeRules(NamedTuple):
    """The defaults are those of this release.

    Attributes:
        by_position: LoRA's options override an earlier switch, a Hydra override stands at the position of its file, a
            null for a section is rejected, and `${lora.enabled}` has its final value.
        is_layered: LoRA's options turn it on, a stage's preset replaces the earlier one, a stage's arguments always
            win, and a list's entries take no omitted options from the stored run.
    """

    by_position: bool = True
    is_layered: bool = True


CURRENT = MergeRules()
RULES_0_9 = MergeRules(by_position=False)
RULES_0_8 = RULES_0_9._replace(is_layered=False)
RULES = {"0.9.0": RULES_0_9, "0.8.0": RULES_0_8, "0.7.0": RULES_0_8, "0.6.0": RULES_0_8, "0.5.0": RULES_0_8}


def merge_rules(defaults_of: str | None, resumed: Path | None = None) -> MergeRules:
    """Return the rules of the release that a command names or that started its run, whichever is older."""
    named = RULES.get(str(defaults_of), CURRENT)
    if resumed and _predates(resumed, "0.9.0"):
        return RULES_0_8
    return RULES_0_9 if resumed and named == CURRENT and _predates(resumed, "0.10.0") else named


def kept_meaning(run_dir: Path, old: Mapping[str, Any], current: Mapping[str, Any]) -> list[Problem]:
    """Return a warning if a command gives other values by the rules of its run's release than by today's."""
    later = dict(flatten(public(current)))
    kept = {key: value for key, value in flatten(public(old)) if key != "run_dir" and later.get(key) != value}
    settings = ", ".join(f"{key}={json.dumps(value, ensure_ascii=False)}" for key, value in kept.items())
    advice = "to apply the later setting, use another run_dir"
    return [Problem(str(run_dir), f"keeps {settings}, by the precedence of its release; {advice}")] if kept else []


def with_old_entries(
    values: dict[str, Any], own: Mapping[str, Any], run_dir: Path, stored: Mapping[str, Any], is_branch: bool
) -> dict[str, Any]:
    """Complete each entry of the user's lists that agrees with the stored one in its place.

    A run of those releases resumes with the stored options. Otherwise only an earlier release's defaults survive.

    Args:
        own: The nested values that the user wrote.
        is_branch: `run_dir` is the parent of a new run.
    """
    # Releases before 0.5.0 did not record which options were set, so resume=redo keeps the omitted ones.
    took_stored = values["resume"] != "redo" or option_in(stored, "ppo.continue_from") or _predates(run_dir, "0.5.0")
    keeps_all = not is_branch and took_stored and _predates(run_dir, "0.9.0")
    release = BY_RELEASE.get(stored["defaults_of"])
    for key in LISTS:
        typed = option_in(own, key)
        if not (is_list_of_sections(typed) and option_in(stored, key)):
            continue
        defaults = release.reward_source if release and key == SOURCES else {}
        entries = list(option_in(values, key))
        for index, (entry, old, named) in enumerate(zip(entries, option_in(stored, key), typed, strict=False)):
            if all(entry.get(name) == old.get(name) for name in named if name not in CALL_OPTIONS):
                kept = [name for name in entry if keeps_all or (name, old[name]) in defaults.items()]
                entries[index] = entry | {name: old[name] for name in kept if name not in named}
        values = with_options(values, {key: entries})
    return values


def _predates(run_dir: Path, release: str) -> bool:
    with suppress(ModelError):  # a corrupt manifest
        return started_before(run_dir, release)
    return False
