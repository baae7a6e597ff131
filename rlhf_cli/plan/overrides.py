"""Find the cheapest overrides that make a memory plan fit, by estimating the plan again with them.

Only options that leave a run's result unchanged are tried. The `Change`s are listed by the speed that they cost, and
one is used only if all cheaper ones together are not enough.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Mapping, Sequence
from itertools import groupby
from pathlib import Path
from typing import Any, Literal, NamedTuple, TypeVar

from rlhf_cli import schema
from rlhf_cli.errors import ConfigError, ModelError
from rlhf_cli.ops.defaults import MAX_MICRO_BATCH_SIZE
from rlhf_cli.schema import DeepspeedConfig, RlConfig, SupervisedConfig
from rlhf_cli.schema.options import AUTO, Unset

MAX_GROUP = 8  # ranks that split a row or a vLLM; more would span nodes
OFFLOAD_TRAINER = "generation.vllm.offload_trainer"
# The files of conf/deepspeed, as far as memory depends on them: the ZeRO stage and what is offloaded.
GROUPS: dict[str, tuple[int, tuple[Literal["optimizer", "param"], ...]]] = {
    "zero0": (0, ()),
    "zero1": (1, ()),
    "zero2": (2, ()),
    "zero3": (3, ()),
    "zero2_offload": (2, ("optimizer",)),
    "zero3_offload": (3, ("optimizer", "param")),
}

TrainingConfig = SupervisedConfig | RlConfig
ConfigT = TypeVar("ConfigT", bound=TrainingConfig)
SectionT = TypeVar("SectionT")
Overrides = dict[str, Any]


class Change(NamedTuple):
    """One value for an option. Later values of the same option save more.

    Attributes:
        companions: Overrides without which it would be rejected or would change the result.
        may_hurt: Whether it can also raise the peak, as ZeRO-3 does where a model is gathered.
        excludes: An option whose change cannot be combined with it.
    """

    key: str
    value: Any
    companions: Mapping[str, Any] = {}
    may_hurt: bool = False
    excludes: str = ""


Fits = Callable[[Sequence[Change]], bool | None]  # None where the changes would be rejected


class Suggestion(NamedTuple):
    """Overrides that make a plan fit, none if it fits already, and the bytes that a rank then offloads."""

    overrides: Overrides
    host: int

    def __str__(self) -> str:
        if not self.overrides:
            return "it fits"
        words = [f"{key}={str(value).lower()}" for key, value in self.overrides.items()]
        offloaded = f", using {self.host / 2**30:.1f} GiB of CPU memory per rank," if self.host else ""
        return f"it fits{offloaded} with {' '.join(words)}"


def suggest(
    config: ConfigT, changes: Sequence[Change], world_size: int, plan: Callable[[ConfigT], int | None]
) -> Suggestion | None:
    """The cheapest of `changes` that make a plan fit; None if none do.

    Args:
        config: As the user gave it, with the unset options of `train` still unset.
        changes: The cheapest first.
        plan: Returns the offloaded bytes of a config that fits, else None. It raises ConfigError or ModelError to
            reject one.
    """
    hosts: dict[frozenset[tuple[str, Any]], int | None] = {}

    def fits(chosen: Sequence[Change]) -> bool | None:
        overrides = _merged(chosen)
        key = frozenset(overrides.items())
        if key not in hosts:
            changed = with_overrides(config, overrides)
            if overrides and not _divides_batch(changed, world_size):
                return None
            try:
                schema.check(changed)
                hosts[key] = plan(changed)
            except (ConfigError, ModelError):
                return None
        return hosts[key] is not None

    chosen = _cheapest(changes, fits)
    if chosen is None:
        return None
    overrides = _merged(chosen)
    return Suggestion(overrides, hosts[frozenset(overrides.items())] or 0)


def _cheapest(changes: Sequence[Change], fits: Fits) -> list[Change] | None:
    """Add changes until the plan fits, then take back what is not needed."""
    if fits([]):
        return []
    choices: dict[bool, list[Change]] = {False: [], True: []}  # without and with the changes that may hurt
    for (_, may_hurt), group in groupby(changes, lambda change: (change.key, change.may_hurt)):
        values = list(group)
        for is_bold in (True,) if may_hurt else (True, False):
            tried = (_with(choices[is_bold], change) for change in reversed(values))
            chosen = next((chosen for chosen in tried if fits(chosen) is not None), choices[is_bold])
            if fits(chosen):
                return _relaxed(chosen, changes, fits)
            choices[is_bold] = chosen
    return None


def _relaxed(chosen: list[Change], changes: Sequence[Change], fits: Fits) -> list[Change]:
    """From the dearest change to the cheapest: drop it, or else use its option's previous value, if that fits too."""
    for place, change in reversed(list(enumerate(changes))):
        if change not in chosen:
            continue
        without = [other for other in chosen if other != change]
        tried = (_with(without, other) for other in reversed(changes[:place]) if other.key == change.key)
        if fits(without):
            chosen = without
        elif (milder := next((choice for choice in tried if fits(choice) is not None), None)) and fits(milder):
            chosen = milder
    return sorted(chosen, key=changes.index)


def _with(chosen: Sequence[Change], change: Change) -> list[Change]:
    return [*(other for other in chosen if other.key not in (change.key, change.excludes)), change]


def _merged(chosen: Sequence[Change]) -> Overrides:
    return {key: value for change in chosen for key, value in [(change.key, change.value), *change.companions.items()]}


def as_requested(config: ConfigT, run_dir: Path) -> ConfigT:
    """A running config with the section `train` of its config.yaml, in which derived options are still unset."""
    return _replaced(config, "train", schema.from_file(type(config), run_dir / "config.yaml").train)


def with_overrides(config: ConfigT, overrides: Mapping[str, Any]) -> ConfigT:
    """A copy of the config as these overrides would compose it. The key `deepspeed` selects a group."""
    for key, value in overrides.items():
        if key == "deepspeed":
            config = _replaced(config, key, _group(config.deepspeed, value))
        elif not key.startswith("deepspeed."):  # which only repeats what the group sets
            config = _replaced(config, key, value)
    return config


def _replaced(section: SectionT, key: str, value: Any) -> SectionT:
    name, _, rest = key.partition(".")
    changed = copy.copy(section)
    setattr(changed, name, _replaced(getattr(section, name), rest, value) if rest else value)
    return changed


def _group(current: DeepspeedConfig, name: str) -> DeepspeedConfig:
    """The group `name`, with the settings that the user added to the current one."""
    stage, offloaded = GROUPS[name]
    zero = {key: value for key, value in current.zero.items() if not key.startswith("offload_")}
    zero |= {"stage": stage} | {f"offload_{what}": {"device": "cpu"} for what in offloaded}
    return DeepspeedConfig(name, current.json | {"zero_optimization": zero})


def _divides_batch(config: TrainingConfig, world_size: int) -> bool:
    """Whether config/checks.py accepts the batch arithmetic."""
    batch_size = config.batch.rows_per_step
    if isinstance(batch_size, Unset) or isinstance(config.train.micro_batch_tokens, int):
        return True
    micro = config.train.micro_batch_size
    return batch_size % ((1 if isinstance(micro, Unset) else micro) * config.train.data_size(world_size)) == 0


# --- the changes that all stages have


def smaller_micro_batches(config: TrainingConfig, batch_size: int, companions: Mapping[str, Any]) -> list[Change]:
    """Sizes that split a step of `batch_size` rows evenly, from the largest to 1."""
    micro = config.train.micro_batch_size
    largest = MAX_MICRO_BATCH_SIZE if isinstance(micro, Unset) else micro - 1
    sizes = [size for size in range(min(largest, batch_size), 0, -1) if batch_size % size == 0]
    return [Change("train.micro_batch_size", size, companions) for size in sizes]


def halved(key: str, value: int, least: int = 1) -> list[Change]:
    """Half of an option's value, a quarter, and so on down to `least`."""
    changes = []
    while value > least:
        value = max(least, math.ceil(value / 2))
        changes.append(Change(key, value))
    return changes


def recomputation(config: TrainingConfig) -> list[Change]:
    """Ways to keep fewer activations for the backward pass."""
    changes = [Change("model.gradient_checkpointing", AUTO)] if config.model.recomputed_fraction < 1 else []
    return changes if config.model.tiled_mlp else [*changes, Change("model.tiled_mlp", True)]


def deepspeed_groups(config: TrainingConfig, *names: str) -> list[Change]:
    """Those of these groups that shard or offload something that the config does not."""
    current = config.deepspeed
    changes = []
    for name in names:
        stage, offloaded = GROUPS[name]
        if stage <= current.zero_stage and all(current.offloads(what) for what in offloaded):
            continue
        companions: Overrides = {}
        if current.name not in GROUPS or GROUPS[current.name][0] != current.zero_stage:
            companions["deepspeed.json.zero_optimization.stage"] = stage  # a stage set by hand wins over a group's
        if offloaded and isinstance(config, RlConfig) and config.generation.vllm.offload_trainer:
            companions[OFFLOAD_TRAINER] = False
        excludes = OFFLOAD_TRAINER if offloaded else ""
        changes.append(Change("deepspeed", name, companions, may_hurt=stage == 3, excludes=excludes))
    return changes


def larger_groups(key: str, size: int, num_ranks: int) -> list[Change]:
    """The group sizes above `size` that divide `num_ranks`."""
    return [Change(key, larger) for larger in range(size + 1, MAX_GROUP + 1) if num_ranks % larger == 0]


def sequence_splits(config: TrainingConfig, num_ranks: int) -> list[Change]:
    """Larger values of train.sequence_parallel that divide `num_ranks`."""
    return larger_groups("train.sequence_parallel", config.train.sequence_parallel, num_ranks)
