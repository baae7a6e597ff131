"""Tell the limits that earlier releases stored as defaults from those that a user has set.

A number under `alarms` replaces a part of the rule that chooses the result. Resumed runs, branches and replacements
inherit the stored numbers, so without this they would keep the rules that discarded healthy policies.
"""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

from rlhf_cli.common.files import read_yaml
from rlhf_cli.compat.release import started_before
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import AlarmConfig, RlConfig

DEFAULTS_0_6 = {"blank_rise": 0.2, "ended_drop": 0.5}
DEFAULTS_0_5 = {
    "kl_budget": 25.0,
    "reward_gain": 2.0,
    "distinct_2_drop": 0.5,
    "separator_drop": 0.5,
    "ended_drop": 0.5,
    **dict.fromkeys(("repetition_rise", "overlap_rise", "length_drop", "blank_rise"), 0.0),
}


def without_old_limits(config: RlConfig, run_dir: Path) -> RlConfig:
    """Return the config with `auto` for each earlier default that the user has not set."""
    given = _given_options(run_dir, config.models.continued_run)
    if given is None or config.alarms is None:
        return config
    defaults = DEFAULTS_0_5 if started_before(run_dir, "0.6.0") else DEFAULTS_0_6
    unset = {
        name: getattr(AlarmConfig(), name)
        for name, default in defaults.items()
        if getattr(config.alarms, name) == default and f"{config.stage}.alarms.{name}" not in given
    }
    section = replace(getattr(config, config.stage), alarms=replace(config.alarms, **unset))
    return replace(config, **{config.stage: section})


def _given_options(run_dir: Path, parent: str | None) -> set[str] | None:
    """Return the options that were set for a run or its ancestors; None if a record is missing."""
    runs = [run_dir]
    try:
        while parent and Path(parent).expanduser() not in runs:
            runs.append(Path(parent).expanduser())
            parent = read_yaml(runs[-1] / "config.yaml")["ppo"].get("continue_from")
        return {option for run in runs for option in json.loads((run / "choices.json").read_bytes())["given"]}
    except (DataError, OSError, ValueError, KeyError, TypeError):
        return None
