"""Where a command meant something else up to 0.8.0.

LoRA's options did not turn it on, a stage's preset was merged with the earlier one, a stage's arguments did not
always win, and a list's entries took their omitted options from the stored run. config/ asks `has_old_meaning`.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from rlhf_cli.compat.old_defaults import BY_RELEASE
from rlhf_cli.compat.release import started_before
from rlhf_cli.errors import ModelError
from rlhf_cli.options.schema.edits import option_in, with_options
from rlhf_cli.options.schema.effects import CALL_OPTIONS
from rlhf_cli.options.schema.upgrade import is_list_of_sections

RELEASES = ("0.5.0", "0.6.0", "0.7.0", "0.8.0")
SOURCES = "reward.sources"
LISTS = (SOURCES, "reward.rules", "environment.tools")


def has_old_meaning(defaults_of: str | None, resumed: Path | None) -> bool:
    """Return whether a command names the defaults of such a release, or resumes one of its runs."""
    with suppress(ModelError):  # a corrupt manifest
        return defaults_of in RELEASES or (resumed is not None and started_before(resumed, "0.9.0"))
    return False


def with_old_entries(
    values: dict[str, Any], own: Mapping[str, Any], run_dir: Path, stored: Mapping[str, Any], is_branch: bool
) -> dict[str, Any]:
    """Complete each entry of the user's lists that agrees with the stored one in its place.

    A run of those releases resumes with the stored options. Otherwise only an earlier release's defaults survive.

    Args:
        own: The nested values that the user wrote.
        is_branch: `run_dir` is the parent of a new run.
    """
    took_stored = values["resume"] != "redo" or option_in(stored, "ppo.continue_from") or _lacks_record(run_dir)
    keeps_all = not is_branch and took_stored and has_old_meaning(None, run_dir)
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


def _lacks_record(run_dir: Path) -> bool:
    """Releases before 0.5.0 did not record which options were set, so resume=redo keeps the omitted ones."""
    return has_old_meaning(None, run_dir) and started_before(run_dir, "0.5.0")
