"""The lines that the dry runs of all stages have in their tables."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from rlhf_cli.options.schema import TrainConfig
from rlhf_cli.options.schema.options import Unset
from rlhf_cli.options.schema.stages.rl import RlTrainConfig
from rlhf_cli.training.plan.fit import gib
from rlhf_cli.training.run.saving.schedule import num_kept

Rows = list[tuple[str, str]]


def describe_passes(train: TrainConfig | RlTrainConfig, size: int, unit: str, world_size: int, kind: str = "") -> str:
    """Say how a step's `size` rows are divided among ranks and passes. `kind` follows the size of a micro-batch."""
    count = train.data_size(world_size)
    ranks = num_ranks(world_size)
    if train.sequence_parallel > 1:
        ranks = f"{count} {'group' if count == 1 else 'groups'} of {train.sequence_parallel} ranks"
    if isinstance(train.micro_batch_tokens, int):
        return f"{size} {unit} per step on {ranks}, in passes of at most {train.micro_batch_tokens:,} tokens"
    accumulation = math.ceil(size / (train.micro_batch_size * count))
    sign = "=" if accumulation * train.micro_batch_size * count == size else "<="
    return f"{size} {unit} per step {sign} {train.micro_batch_size}{kind} x {ranks} x {accumulation} accumulation"


def describe_sizes(sizes: Mapping[str, int]) -> str:
    return ", ".join(f"{name} {'-' * (count < 0)}{gib(abs(count))}" for name, count in sizes.items() if count)


def describe_storage(host: int, loading: int, checkpoint: int, train: Any, for_vllm: int = 0) -> Rows:
    """The dry run's lines about CPU memory and disk space.

    Args:
        host: Bytes that each rank offloads to CPU memory.
        loading: Bytes of a model that each rank loads there before it is sharded.
        train: Settings with `save_every` and `keep_checkpoints`.
        for_vllm: Bytes of the weights that each node keeps for vLLM.
    """
    saved = f"{num_kept(train.save_every, train.keep_checkpoints)} kept"
    if not train.save_every:
        saved += ", written every half hour"
    if isinstance(train.save_every, Unset):
        saved += "; spaced to take at most 5% of the time (train.save_every=auto)"
    offloaded = f"{gib(host)} per rank, offloaded" if host else "nothing offloaded"
    if loading:
        offloaded += f"; {gib(loading)} per rank while the model loads"
    if for_vllm:
        offloaded += f"; {gib(for_vllm)} per node for vLLM's weights"
    return [("CPU memory", offloaded), ("one checkpoint", f"{gib(checkpoint)}, {saved}")]


def num_ranks(count: int) -> str:
    return "1 rank" if count == 1 else f"{count} ranks"
