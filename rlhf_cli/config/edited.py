"""The layer of a config that a Python program has built or edited."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

from rlhf_cli.config.branch_point import continued_run
from rlhf_cli.config.choices import Origin
from rlhf_cli.config.compose import Composed, complete, resumed_run, with_named_runs
from rlhf_cli.config.layers import ASSIGNMENTS, Layer, Source
from rlhf_cli.config.merge import Merged
from rlhf_cli.config.request import Draft
from rlhf_cli.errors import ConfigError, Problem
from rlhf_cli.options.schema import STAGES, to_dict
from rlhf_cli.options.schema.building import type_defaults
from rlhf_cli.options.schema.edits import option_in
from rlhf_cli.options.schema.options import item_class


def compose_edited(
    stage_name: str, config: Any, source: Composed | None, resumes: bool = True, stored_run: Path | None = None
) -> Composed:
    """Check a config that a Python program has built or edited, and restore the stored values if it resumes a run.

    source: what `config` was composed as before the edits; None if it was built from the schema's defaults.
    """
    stage = STAGES[stage_name]
    _reject_late_edits(config, source)
    origin = Origin(Merged(stage, []), line=f"rlhf {stage_name}")
    draft = source.draft if source else Draft(origin, is_constructed=True)
    initial = source.values if source else origin.merged.values
    edits = dict(_edits(config, initial))
    # LoraConfig(enabled=False, r=8) looks like LoraConfig(r=8), so only its own switch counts.
    has_new_lora = source is None or "lora" in config.assignments
    if has_new_lora and getattr(getattr(config, "lora", None), "enabled", None) is True:
        edits["lora.enabled"] = True
    layers = [
        *draft.origin.merged.layers,
        Layer.of(edits, Source.PYTHON)._replace(is_derived=False, position=ASSIGNMENTS),
    ]
    edited = Merged(stage, layers).checked[0]
    if continued_run(edited) and edited.ppo.continue_from != initial["ppo"]["continue_from"]:
        raise ConfigError(Problem("ppo.continue_from", "pass it to compose(), which fills in that run's settings"))
    resumed = resumed_run(edited, None) if resumes else stored_run
    copied = source.resumed if source and not resumed and edited.resume != "redo" else None
    if source and copied:  # a new run keeps the values that the program has seen
        shown = {key: option_in(initial, key) for key in source.origin.merged.options_from(Source.STORED, Source.RULE)}
        layers.insert(-1, Layer.of(shown, Source.INHERITED))
    elif source and resumed and edited.resume != "redo":  # an edit in place leaves no trace in a stored list or mapping
        shown = {key: option_in(initial, key) for key in source.origin.merged.options_from(Source.STORED)}
        containers = {key: value for key, value in shown.items() if isinstance(value, list | dict)}
        layers.insert(-1, Layer.of(containers, Source.STORED))
    line = f"{draft.origin.line}  # from Python, which may have set other options"
    origin = draft.origin._replace(merged=Merged(stage, layers), line=line, words=(), copied=copied)
    draft = with_named_runs(draft._replace(origin=origin, is_lenient=has_new_lora))
    return complete(draft, resumed, partial(compose_edited, stage_name, config, source, resumes=False))


def _edits(section: Any, initial: dict[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the options that a program has changed in place, or assigned, if only their `initial` values."""
    values = to_dict(section)
    for field in dataclasses.fields(section):
        name = field.name
        value = getattr(section, name)
        if dataclasses.is_dataclass(field.type) and dataclasses.is_dataclass(value):
            yield from _edits(value, initial[name], f"{prefix}{name}.")
        elif name in section.assignments or name not in initial or values[name] != initial[name]:
            has_entries = item_class(field.type) and isinstance(value, list | tuple)
            yield prefix + name, [_entry(entry) for entry in value] if has_entries else values[name]


def _entry(entry: Any) -> Any:
    """Return an entry of a list without its defaults."""
    cls: Any = type(entry)
    if not dataclasses.is_dataclass(entry):
        return entry
    return dict(_edits(entry, to_dict(cls()) | type_defaults(cls, vars(entry))))


def _reject_late_edits(config: Any, source: Composed | None) -> None:
    """Raise ConfigError for an assigned value that only compose() can apply."""
    if source is not None and config.resume == "redo" != source.values["resume"]:
        reason = "without it, compose() fills in a stored run's values, which would hide what the program has changed"
        raise ConfigError(Problem("resume", f'pass "resume=redo" among the overrides of compose(); {reason}'))
    section = getattr(config, "deepspeed", None)
    if isinstance(path := getattr(section, "json", None), str | Path):
        advice = f'pass "deepspeed.json={path}" among the overrides of compose()'
        raise ConfigError(Problem("deepspeed.json", f"{advice}, which reads the file"))
