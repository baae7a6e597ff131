"""The settings of runs: those that differ from the defaults, and those that make runs hard to compare."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any

from rlhf_cli.commands.report.runs import RunRecord
from rlhf_cli.config.recipes import default_values
from rlhf_cli.options.automatic import block
from rlhf_cli.options.schema import STAGES, flatten, known_keys, to_dict
from rlhf_cli.options.schema.edits import option_in
from rlhf_cli.options.schema.options import item_class
from rlhf_cli.options.schema.reward import OWN_MOMENTS
from rlhf_cli.reporting.tables import Cell, Table, cut

# What must be the same for the rewards of two runs to be comparable.
SHARED = (
    "model.path", "data.path", "data.eval_path", "reward.sources", "reward.normalize", "reward.clip",
    "eval.num_prompts", "eval.temperature",
)  # fmt: skip


VALUE_CHARS = 300  # of a setting
LABEL_CHARS = 70


def differences(runs: Sequence[RunRecord]) -> list[str]:
    """Settings that make the rewards of the runs hard to compare."""
    found = []
    for key in SHARED:
        names: dict[str, list[str]] = {}
        for run in runs:
            if run.config:
                value = option_in(run.config, key)
                if key == "eval.temperature" and value is None:  # evaluations follow the rollouts
                    value = option_in(run.config, "generation.temperature")
                if key == "reward.normalize" and option_in(run.config, "reward.moments") in OWN_MOMENTS:
                    value = False  # the logged rewards keep their scale
                names.setdefault(as_typed(value), []).append(run.name)
        if len(names) > 1 and any(value.startswith("[{") for value in names):  # too long to be read here
            found.append(f"{key} differs: " + "; ".join(map(", ".join, names.values())) + " (see the settings)")
        elif len(names) > 1:
            found.append(f"{key} is " + "; ".join(f"{value} in {', '.join(those)}" for value, those in names.items()))
    return found


def differing_options(runs: Sequence[RunRecord]) -> list[str]:
    """For each run, the options that tell it from the other runs of its algorithm; "" if they make no short label."""
    by_algorithm: dict[str, list[dict[str, Any]]] = {}
    for run in runs:
        by_algorithm.setdefault(run.algorithm, []).append(dict(flatten(run.requested)))
    labels = []
    for run in runs:
        peers = by_algorithm[run.algorithm]
        fractions = {  # of the peers that share each option's value
            f"{key}={as_typed(value)}": sum(peer.get(key, value) == value for peer in peers) / len(peers)
            for key, value in run.defining_options.items()
            if value is not None
        }
        differing = [word for word, fraction in fractions.items() if fraction < 1]
        unusual = [word for word in differing if fractions[word] <= 0.5]
        algorithm = [run.algorithm] if len(peers) < len(runs) else []
        candidates = [" ".join([*algorithm, *words]) for words in (differing, unusual) if words]
        labels.append(next((label for label in candidates if len(label) <= LABEL_CHARS), ""))
    return labels


def settings(stage: str, runs: Sequence[RunRecord]) -> Table:
    """The options of a stage that at least one of its runs has changed; None where a run has the default."""
    config = STAGES[stage].config
    options = known_keys(config)
    defaults = _by_option(to_dict(config()), options)
    defaults |= {key: value for key, value in default_values(STAGES[stage]).items() if key in options}
    given = [_by_option(run.config, options) for run in runs]
    rows: list[list[Cell]] = []
    for key in dict.fromkeys([*options, *(key for values in given for key in values)]):
        default, item = defaults.get(key), item_class(options[key].type) if key in options else None
        changed = [None if values.get(key, default) == default else _setting(values[key], item) for values in given]
        if any(changed) and key not in ("stage", "run_dir", "resume"):
            rows.append([key, as_typed(default) if key in options else "not an option of this version", *changed])
    return Table(f"rlhf {stage}", ["option", "default", *(run.name for run in runs)], rows, words=len(runs) + 2)


def automatic_values(run: RunRecord) -> Table | None:
    """Return the block of automatic values that the run has printed; None without one."""
    lines = block.visible(block.from_json(run.manifest.get("automatic")))
    rows: list[list[Cell]] = [[block.as_arguments(values) or name, reason] for name, (values, reason) in lines.items()]
    return Table(f"Automatic values of {run.name}", ["options", "reason"], rows, words=2) if rows else None


def _by_option(config: Mapping[str, Any], options: Mapping[str, Any]) -> dict[str, Any]:
    """Values by full key. An option may be a mapping itself, as deepspeed.json is."""
    found: dict[str, Any] = {}
    for key, value in flatten(config):
        option = next((option for option in options if key.startswith(f"{option}.")), key)
        found[option] = value if option == key else option_in(config, option)
    return {key: value for key, value in found.items() if key in options or value != {}}


def _setting(value: Any, item: type | None) -> str:
    """As typed, and not too long. item: the section that each entry of a list is, shown without its defaults."""
    if item and isinstance(value, list):
        defaults = to_dict(item())
        different = lambda entry: {k: v for k, v in entry.items() if k not in defaults or v != defaults[k]}
        value = [different(entry) if isinstance(entry, dict) else entry for entry in value]
    return cut(as_typed(value), VALUE_CHARS)


def as_typed(value: Any) -> str:
    """A value nearly as it would be typed on the command line."""
    if isinstance(value, dict):
        return "{" + ", ".join(f"{k}: {as_typed(v)}" for k, v in value.items()) + "}"
    if isinstance(value, list):
        return "[" + ", ".join(as_typed(entry) for entry in value) + "]"
    return json.dumps(value) if value is None or isinstance(value, bool) else str(value) or '""'
