"""The options that a stage can use, which are the ones that help and hints may name."""

from __future__ import annotations

import dataclasses
from functools import cache
from typing import Any

from rlhf_cli.config.spelling import canonical
from rlhf_cli.options.schema import StageInfo, known_keys

# The options that every stage of the RL loop rejects.
NOT_IN_RL = ("lora.dropout", "model.trainable.lisa_layers", "model.trainable.lisa_interval")


def applicable_options(stage: StageInfo) -> dict[str, dataclasses.Field[Any]]:
    """The options of a stage by full key, without those that it rejects."""
    hidden = ["stage", *stage.not_applicable.split(), *(NOT_IN_RL if stage.iterates else ())]
    sections = tuple(entry for entry in hidden if entry.endswith("."))
    known = known_keys(stage.config)
    return {key: field for key, field in known.items() if key not in hidden and not key.startswith(sections)}


def has_option(stage: StageInfo, key: str) -> bool:
    """Return whether a key is an applicable option of a stage, a section that has one, or a part of one."""
    name = f"{canonical(stage, key).partition('[')[0]}."
    return any(option.startswith(name) or name.startswith(option) for option in _prefixes(stage))


@cache
def _prefixes(stage: StageInfo) -> tuple[str, ...]:
    return tuple(f"{option}." for option in applicable_options(stage))
