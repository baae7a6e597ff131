"""Decide which rows a reward source applies to. Every call of a source goes through `score_applicable`."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from typing import Any

import numpy as np

from rlhf_cli.data.parse.cells import read_cell
from rlhf_cli.data.prepare.prompts import Prompt
from rlhf_cli.data.rows import original_row
from rlhf_cli.distributed.process import discarded_after_signal
from rlhf_cli.options.schema import RewardSourceConfig
from rlhf_cli.options.schema.where import conditions
from rlhf_cli.reward.columns import find_reference
from rlhf_cli.reward.math.references import is_for_another_verifier
from rlhf_cli.reward.source import Progress, ScoredText

Score = Callable[[Sequence[ScoredText], Progress], list[float]]


def applies(config: RewardSourceConfig, text: ScoredText) -> bool:
    """Whether the source gets this text. That depends only on the text's row."""
    return matches(config.where, text.columns) and not has_foreign_reference(config, text)


def may_skip_rows(config: RewardSourceConfig) -> bool:
    return bool(config.where) or config.type == "math"


def score_applicable(
    config: RewardSourceConfig, score: Score, texts: Sequence[ScoredText], progress: Progress
) -> list[float]:
    """Call a source's `score` with the texts that it applies to, even if there are none. The others get NaN."""
    kept = [index for index, text in enumerate(texts) if applies(config, text)]
    with nullcontext() if config.is_model else discarded_after_signal():  # sharded models need every rank
        scores = dict(zip(kept, score([texts[index] for index in kept], progress), strict=True))
    if len(kept) < len(texts):
        progress(len(texts) - len(kept))
    return [scores.get(index, math.nan) for index in range(len(texts))]


def prompt_text(prompt: Prompt) -> ScoredText:
    """An empty generated response, for checks of a prompt's row."""
    return ScoredText(prompt.messages or prompt.text, "", prompt.columns, prompt.source, response_ids=np.zeros(0))


def has_foreign_reference(config: RewardSourceConfig, text: ScoredText) -> bool:
    """Whether a math source finds another verifier's reference. For other types, JSON or code may be the right one."""
    found = find_reference(text, config.reference) if config.type == "math" else None
    return found is not None and is_for_another_verifier(found[1])


def matches(where: Mapping[str, Any], columns: Mapping[str, Any]) -> bool:
    """Whether a row has one of the given values in each column of `where`."""
    return all(
        any(is_equal(found, value) for found in values_in(columns, name) for value in wanted)
        for name, wanted in conditions(where).items()
    )


def values_in(columns: Mapping[str, Any], name: str) -> list[Any]:
    """The value of a column, or the items of its list; [None] if it is missing. A dotted name is a nested field."""
    value: Any = {**original_row(columns), **columns}
    for part in [name] if name in value else name.split("."):
        fields = _typed(value)
        value = fields.get(part) if isinstance(fields, Mapping) else None
    items = _typed(value)
    if not isinstance(items, list | tuple):
        return [value]
    return [*(items or [None]), *([value] if isinstance(value, str) else [])]


def is_equal(found: Any, wanted: Any) -> bool:
    """Compare two strings as text, and anything else by value, since a table may spell 3 as "3" or true as "TRUE"."""
    if isinstance(wanted, str) and not isinstance(found, int | float | None):
        return str(found).strip() == wanted.strip()
    return bool(_typed(found) == _typed(wanted))


def _typed(value: Any) -> Any:
    if isinstance(value, float) and math.isnan(value):
        return None
    return read_cell(value)[1] if isinstance(value, str) else value
