"""What a plan learns from a model without weights."""

from __future__ import annotations

import torch
from transformers import PretrainedConfig, PreTrainedModel

from rlhf_cli.models.layout.sequence_shard import why_not_split
from rlhf_cli.models.load import meta_model, resolve_dtype
from rlhf_cli.models.memory import estimate as memory
from rlhf_cli.models.trainable import count_parameters
from rlhf_cli.options.schema import ModelLoadingConfig


def planned_dtype(model: ModelLoadingConfig, for_gpu: bool) -> torch.dtype:
    """Return the precision that the run would have on this node's GPUs. GPUs elsewhere are assumed to have bf16."""
    if for_gpu and torch.cuda.is_available() and torch.cuda.device_count():
        return resolve_dtype(model.dtype, torch.device("cuda"))
    return resolve_dtype("bf16" if for_gpu and model.dtype == "auto" else model.dtype, torch.device("cpu"))


def attention_shell(architecture: PretrainedConfig, model: ModelLoadingConfig) -> PreTrainedModel:
    """The model without weights, with the attention implementation that the run would use."""
    return memory.training_shell(architecture, model.attn_implementation)


def why_unsplittable(architecture: PretrainedConfig, model: ModelLoadingConfig) -> str | None:
    """Why train.sequence_parallel would reject this model, or None."""
    return why_not_split(attention_shell(architecture, model))


def frozen_parameters(architecture: PretrainedConfig) -> tuple[int, int]:
    """The parameters of a model, and those that are gathered at a time if it is frozen and sharded."""
    shell = meta_model(architecture)
    return count_parameters(shell).total, memory.frozen_live(shell)
