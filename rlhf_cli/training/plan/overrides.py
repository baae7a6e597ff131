"""The memory options: which of them a config leaves unset, and how a plan's values are applied to it."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from typing import Any

from rlhf_cli.common.bundled import conf_dir
from rlhf_cli.common.files import read_yaml
from rlhf_cli.options.defaults import micro_batch_size_for
from rlhf_cli.options.schema import DeepspeedConfig, RlConfig
from rlhf_cli.options.schema.edits import with_values
from rlhf_cli.options.schema.options import AUTO, Unset
from rlhf_cli.training.run.session import TrainingConfig

DEEPSPEED = "deepspeed"
CHECKPOINTING = "model.gradient_checkpointing"
TILED_MLP = "model.tiled_mlp"
TOKENS = "train.micro_batch_tokens"
ROWS = "train.micro_batch_size"
REWARD_BATCH = "reward.batch_size"
GENERATION_BATCH = "generation.batch_size"
VLLM_MEMORY = "generation.vllm.memory"
TENSOR_PARALLEL = "generation.vllm.tensor_parallel"
OFFLOAD_TRAINER = "generation.vllm.offload_trainer"
MAX_GROUP = 8  # ranks that split a row; more would span nodes

Overrides = dict[str, Any]


def memory_options(requested: TrainingConfig, on_cpu: bool = False) -> dict[str, bool]:
    """Return the options that a plan can choose without changing the result, and whether each is unset.

    They are in the order of the speed that they cost.

    Args:
        requested: As the user gave it, before any batch size was derived.
    """
    train = requested.train
    model = requested.model
    options = {}
    if isinstance(requested, RlConfig):
        sources = requested.reward.sources
        # With a lag, it decides which version of the policy samples a token. A number therefore has to stay.
        if requested.generation.batch_size == AUTO or not requested.iterations.lag:
            options[GENERATION_BATCH] = requested.generation.batch_size == AUTO
        # It is also the size of an http source's requests, on which the server's scores may depend.
        batched = [source for source in sources if source.kind.is_batched]
        if batched and all(source.is_model for source in batched):
            options[REWARD_BATCH] = isinstance(requested.reward.batch_size, Unset)
        if requested.generation.engine != "own" and not on_cpu:
            options[TENSOR_PARALLEL] = isinstance(requested.generation.vllm.tensor_parallel, Unset)
            options[OFFLOAD_TRAINER] = requested.generation.vllm.offload_trainer is None
    elif generation := getattr(requested, "generation", None):
        options[GENERATION_BATCH] = generation.batch_size == AUTO
    options[ROWS] = isinstance(train.micro_batch_size, Unset)
    options[TOKENS] = options[ROWS] and train.micro_batch_tokens == AUTO
    options[CHECKPOINTING] = model.gradient_checkpointing in ((None,) if on_cpu else (None, AUTO))
    options[TILED_MLP] = model.tiled_mlp is None
    if isinstance(requested, RlConfig):
        options[f"{requested.stage}.frozen"] = requested.models.frozen == AUTO
    options[DEEPSPEED] = requested.deepspeed.is_unset
    return options


def unset_options(requested: TrainingConfig, on_cpu: bool = False) -> frozenset[str]:
    return frozenset(key for key, is_unset in memory_options(requested, on_cpu).items() if is_unset)


def as_arguments(overrides: Mapping[str, Any]) -> str:
    """Format overrides for the command line."""
    return " ".join(f"{key}={'null' if value is None else str(value).lower()}" for key, value in overrides.items())


def with_overrides[ConfigT: TrainingConfig](config: ConfigT, overrides: Mapping[str, Any]) -> ConfigT:
    """Return a copy of the config with these values. The key `deepspeed` selects a group."""
    for key, value in overrides.items():
        config = with_values(config, {key: _with_group(config.deepspeed, value) if key == DEEPSPEED else value})
    return config


def with_micro_batch[ConfigT: TrainingConfig](config: ConfigT, world_size: int) -> ConfigT:
    """Return the config with the rows per pass from which a plan starts, if train.micro_batch_size is unset."""
    if not isinstance(config.train.micro_batch_size, Unset):
        return config
    # As without sequence parallelism, which would otherwise save no memory.
    return with_values(config, {ROWS: micro_batch_size_for(config.batch.rows_per_step, world_size)})


def own_zero_settings(deepspeed: DeepspeedConfig) -> dict[str, Any]:
    """Return the ZeRO settings that the user has added to the selected group, or changed in it."""
    group = _shipped_groups().get(deepspeed.name, {})
    return {key: value for key, value in deepspeed.zero.items() if key not in group or value != group[key]}


def _with_group(current: DeepspeedConfig, name: str) -> DeepspeedConfig:
    group = _shipped_groups()[name]
    zero = group | own_zero_settings(current) | {"stage": group["stage"]}
    return DeepspeedConfig(name, current.json | {"zero_optimization": zero})


@cache
def _shipped_groups() -> dict[str, dict[str, Any]]:
    return {path.stem: DeepspeedConfig(**read_yaml(path)).zero for path in (conf_dir() / DEEPSPEED).glob("*.yaml")}


def lora_group(name: str) -> Overrides:
    """Return the values that `lora=NAME` sets."""
    return {f"lora.{key}": value for key, value in read_yaml(conf_dir() / "lora" / f"{name}.yaml").items()}


def larger_groups(key: str, size: int, num_ranks: int) -> list[Overrides]:
    """Return an override for each multiple of a group's size that divides `num_ranks`."""
    return [{key: larger} for larger in range(2 * size, MAX_GROUP + 1, size) if num_ranks % larger == 0]
