"""What to change if no plan fits: which options to leave to the search, and which others to set."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from rlhf_cli.errors import ConfigError, ModelError
from rlhf_cli.options import schema
from rlhf_cli.options.schema.options import AUTO, Unset, UnsetInt
from rlhf_cli.training.plan import overrides
from rlhf_cli.training.plan.fit import NOTHING_FITS
from rlhf_cli.training.plan.overrides import (
    DEEPSPEED,
    GENERATION_BATCH,
    OFFLOAD_TRAINER,
    ROWS,
    TENSOR_PARALLEL,
    TILED_MLP,
    TOKENS,
    Overrides,
)
from rlhf_cli.training.plan.search import Search
from rlhf_cli.training.run.session import TrainingConfig

LORA = "r16"  # the group that is tried


class Change(NamedTuple):
    """Overrides to paste, the options that they leave to the search, and the values that they set."""

    shown: Overrides
    unset: tuple[str, ...] = ()
    values: Overrides = {}


def how_to_fit(search: Search, requested: TrainingConfig) -> str | None:
    """Describe the cheapest changes with which a plan fits; None if there are none.

    Args:
        requested: The config as the user gave it.
    """
    further = [Change(values, values=values) for values in search.workload.further_changes(search.config)]
    chosen: list[Change] = []
    for change in [*_unsetting(search, requested), *further]:
        fits = _fits(search, [*chosen, change])
        if fits is not None:
            chosen.append(change)
        if fits:
            for earlier in reversed(chosen[:-1]):
                if _fits(search, rest := [other for other in chosen if other is not earlier]):
                    chosen = rest
            shown = {key: value for change in chosen for key, value in change.shown.items()}
            return f"it fits with {overrides.as_arguments(shown)}"
    obstacle = _lack_of_cpu_memory(search)
    if _fits_with_lora(search):
        return f"{obstacle or NOTHING_FITS}; lora={LORA} fits, and trains an adapter instead of all weights"
    return obstacle


def _fits_with_lora(search: Search) -> bool:
    if search.config.lora.enabled:
        return False
    config = overrides.with_overrides(search.config, overrides.lora_group(LORA))
    try:
        schema.check(config)
        return replace(search, workload=search.workload.with_config(config), config=config).can_fit()
    except ConfigError, ModelError:
        return False


def _lack_of_cpu_memory(search: Search) -> str | None:
    unlimited = replace(search, hardware=search.hardware._replace(host_bytes=math.inf))
    if unlimited.can_fit():
        needed = f"{unlimited.fastest().needs.host / 2**30:.1f} GiB of CPU memory per rank"
        return f"it would need {needed}, but only {search.hardware.host_bytes / 2**30:.1f} GiB can be used"
    return None


def _unsetting(search: Search, requested: TrainingConfig) -> Iterator[Change]:
    """Yield a change for each memory option that the user has set."""
    for key, is_unset in overrides.memory_options(requested).items():
        if is_unset or key == ROWS:
            continue
        if key == TOKENS:
            yield _unsetting_passes(search, requested)
        elif key == DEEPSPEED:
            own = overrides.own_zero_settings(requested.deepspeed)
            shown = {key: AUTO} | ({"deepspeed.json.zero_optimization.stage": AUTO} if "stage" in own else {})
            if requested.deepspeed.is_from_file:  # a group would replace the file, and the options that it sets
                del shown[key]
            if not any("offload" in name for name in own):  # which would keep the stage fixed
                yield Change(shown, (key,))
        elif key == TENSOR_PARALLEL:
            yield Change({key: AUTO}, (key,), {key: UnsetInt(1)})
        else:
            values = {key: None if key in (TILED_MLP, OFFLOAD_TRAINER) else AUTO}
            yield Change(values, (key,), values if key == GENERATION_BATCH else {})


def _unsetting_passes(search: Search, requested: TrainingConfig) -> Change:
    train = requested.train
    shown: Overrides = {} if train.micro_batch_tokens == AUTO else {TOKENS: AUTO}
    if not isinstance(train.micro_batch_size, Unset):
        shown[ROWS] = AUTO
        batch = search.config.batch
        # A derived batch is at least one micro-batch, and would shrink with it.
        if isinstance(requested.batch.size, Unset) and batch.size == train.micro_batch_size:
            shown[batch.key] = batch.size
    return Change(shown, (ROWS, TOKENS))


def _fits(search: Search, changes: Sequence[Change]) -> bool | None:
    """None if the changes would be rejected."""
    for change in changes:
        config = overrides.with_overrides(search.config, change.values)
        search = replace(search, config=config, unset=search.unset.union(change.unset))
    try:
        schema.check(search.config)
        return search.can_fit()
    except ConfigError, ModelError:
        return None
