"""The options and values that no longer exist, each with its upgrade step."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from rlhf_cli.options.schema.edits import ABSENT, value_at, with_options


class Removed(NamedTuple):
    """`default` is the value that asked for today's behavior, which every copy of a config.yaml still has."""

    default: Any
    step: str


REMOVED_ALARMS = {
    "reward_gain": Removed("auto", "delete it, and limit the KL with kl_budget. For 0, set kl_budget=null"),
    "distinct_2_drop": Removed("auto", "delete it; overlap_rise and repetition_rise detect a loss of diversity"),
    "length_drift": Removed(0, "delete it; length_drop and ended_drop detect a collapse of the length"),
}
REMOVED_OPTIONS = {
    **{f"{stage}.alarms.{name}": row for stage in ("ppo", "raft") for name, row in REMOVED_ALARMS.items()},
    "lora.targeting": Removed("plan", "delete it. A resumed run adapts the layers of its checkpoint"),
    "model.multimodal": Removed("wrapper", "delete it. A resumed run trains the parameters of its checkpoint"),
    "rm.layout": Removed("flat", "delete it"),
    "defaults_of": Removed(None, "delete it, and set the values that you need. A stored run keeps its own"),
}
# By option and value.
REMOVED_VALUES = {
    ("data.cell_types", "legacy"): "use text",
    ("ppo.ptx.data.cell_types", "legacy"): "use text",
    ("model.untrained_tokens", "legacy"): "use warn",
    ("optim.lr", 0): "use auto, or a rate",
    ("ppo.kl_samples", "legacy"): "use null, or a number",
    ("raft.kl_samples", "legacy"): "use null, or a number",
    ("launch.launcher", "elastic"): "use local",
    ("launch.launcher", "deepspeed"): "use ssh",
}


def removal_of(key: str, value: object = None) -> str | None:
    """Return the error for an option, or for this value of it, if that was removed."""
    if key in REMOVED_OPTIONS:
        return f"was removed; {REMOVED_OPTIONS[key].step}"
    steps = (step for removed, step in REMOVED_VALUES.items() if removed == (key, value))
    return next((f"no longer takes {value}; {step}" for step in steps), None)


def without_options(values: Mapping[str, Any], keys: Iterable[str]) -> dict[str, Any]:
    """Return nested plain values without these options, by full key."""
    result = dict(values)
    for key in keys:
        *path, name = key.split(".")
        if value_at(result, [*path, name]) is not ABSENT:
            rest = {other: value for other, value in value_at(result, path).items() if other != name}
            result = with_options(result, {".".join(path): rest}) if path else rest
    return result
