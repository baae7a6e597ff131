"""The options that a stage can use, which are the ones that help and hints may name."""

from __future__ import annotations

import dataclasses
from functools import cache
from typing import Any

from rlhf_cli.config.spelling import canonical
from rlhf_cli.options.schema import StageInfo
from rlhf_cli.options.schema.edits import overlap

# The options that every stage of the RL loop rejects.
NOT_IN_RL = ("lora.dropout", "model.trainable.lisa_layers", "model.trainable.lisa_interval")


@cache
def applicable_options(stage: StageInfo) -> dict[str, dataclasses.Field[Any]]:
    """The options of a stage by full key, without those that it rejects. It must not be changed."""
    hidden = ["stage", *stage.not_applicable.split(), *(NOT_IN_RL if stage.iterates else ())]
    sections = tuple(entry for entry in hidden if entry.endswith("."))
    return {key: field for key, field in stage.options.items() if key not in hidden and not key.startswith(sections)}


def has_option(stage: StageInfo, key: str) -> bool:
    """Return whether a key is an applicable option of a stage, a section that has one, or a part of one."""
    name = canonical(stage, key).partition("[")[0]
    return any(overlap(option, name) for option in applicable_options(stage))
