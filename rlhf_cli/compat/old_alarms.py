"""Tell the limits that earlier releases stored as defaults from those that a user has set.

A number under `alarms` replaces a part of the rule that chooses the result. Resumed runs, branches and replacements
inherit the stored numbers, so without this they would keep the rules that discarded healthy policies.
"""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

from rlhf_cli.schema import AlarmConfig
from rlhf_cli.schema.stages.rl import RewardMaximizingConfig

DEFAULTS_0_6 = {"blank_rise": 0.2, "ended_drop": 0.5}
DEFAULTS_0_5 = {
    "kl_budget": 25.0,
    "reward_gain": 2.0,
    "distinct_2_drop": 0.5,
    "separator_drop": 0.5,
    "ended_drop": 0.5,
    **dict.fromkeys(("repetition_rise", "overlap_rise", "length_drop", "blank_rise"), 0.0),
}


def without_old_limits(config: RewardMaximizingConfig, run_dir: Path) -> RewardMaximizingConfig:
    """Return the config with `auto` for each earlier default that no command of this run or its parent has set."""
    given = _given_options(run_dir)
    if given is None:  # releases up to 0.4.0 did not record them
        return config
    if parent := config.models.continued_run:
        given += _given_options(Path(parent).expanduser()) or []
    defaults = DEFAULTS_0_5 if config.defaults_of == "0.5.0" else DEFAULTS_0_6
    unset = {
        name: getattr(AlarmConfig(), name)
        for name, default in defaults.items()
        if getattr(config.alarms, name) == default and f"{config.stage}.alarms.{name}" not in given
    }
    section: dict[str, Any] = {config.stage: replace(config.algorithm, alarms=replace(config.alarms, **unset))}
    return replace(config, **section)


def _given_options(run_dir: Path) -> list[str] | None:
    try:
        return list(json.loads((run_dir / "choices.json").read_bytes())["given"])
    except (OSError, ValueError, KeyError, TypeError):
        return None
