"""The memory of reward models, from their configs alone."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

import torch
from transformers import PretrainedConfig

from rlhf_cli.errors import UnknownStructure
from rlhf_cli.models.architecture import context_length
from rlhf_cli.models.classes import is_classifier
from rlhf_cli.models.heads.reward_head import read_reward_config, reward_config
from rlhf_cli.models.load import meta_model, resolve_dtype
from rlhf_cli.models.memory.estimate import ReadingMemory
from rlhf_cli.models.trainable import count_parameters
from rlhf_cli.options.schema import RewardConfig, RewardSourceConfig
from rlhf_cli.options.schema.reward import source_names
from rlhf_cli.reward.model.info import source_errors
from rlhf_cli.reward.model.passes import ROW_TOKENS, rows_per_pass
from rlhf_cli.store.artifacts import locate
from rlhf_cli.training.plan.fit import gib
from rlhf_cli.training.plan.tables import Rows


class RewardModel(NamedTuple):
    name: str
    source: RewardSourceConfig
    architecture: PretrainedConfig
    max_length: int


def _reward_models(config: RewardConfig) -> Iterator[RewardModel]:
    for number, (name, source) in enumerate(zip(source_names(config.sources), config.sources, strict=True)):
        if source.is_model:
            found = locate(str(source.path), f"reward.sources[{number}].path")
            with source_errors(f"reward.sources[{number}]"):
                path, revision = found.weights(source.revision)
                architecture = read_reward_config(path, revision, source.trust_remote_code, not found.is_adapter)
            max_length = min(source.max_length or sys.maxsize, context_length(architecture))
            yield RewardModel(name, source, architecture, max_length)


def describe_memory(config: RewardConfig, for_gpu: bool, length: int = sys.maxsize) -> Rows:
    """The dry run's lines for the stages that only score, with inputs of up to `length` tokens."""
    rows = []
    for model in _reward_models(config):
        with suppress(UnknownStructure):  # scoring needs no estimate
            rows.append((f"memory of {model.name}", _memory(model, config.batch_size, for_gpu, length)))
    return rows


def _memory(model: RewardModel, batch_size: int, for_gpu: bool, length: int) -> str:
    _, source, architecture, max_length = model
    classifier = architecture if is_classifier(architecture) else reward_config(architecture, None)
    dtype = resolve_dtype("bf16" if for_gpu and source.dtype == "auto" else source.dtype, torch.device("cpu"))
    weights = dtype.itemsize * count_parameters(meta_model(classifier)).total
    longest = min(length, max_length)
    longest = ROW_TOKENS if longest == sys.maxsize else longest
    activations = max(
        ReadingMemory(classifier, dtype, tokens, not for_gpu).estimate(rows_per_pass(batch_size, tokens))
        for tokens in (longest, min(longest, ROW_TOKENS))
    )
    return f"{gib(weights)} for weights on each rank, and {gib(activations)} for inputs of {longest:,} tokens"
