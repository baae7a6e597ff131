"""Gradient checkpointing: which blocks a pass recomputes, and the memory plan's limits for short passes."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from torch import nn
from transformers import PreTrainedModel
from transformers.modeling_layers import GradientCheckpointingLayer

from rlhf_cli.errors import ModelError
from rlhf_cli.models.trainable import find_blocks


def check_gradient_checkpointing(model: PreTrainedModel) -> None:
    """Raise ModelError unless the model supports it."""
    if not model.supports_gradient_checkpointing:
        raise ModelError(f"model.gradient_checkpointing: {type(model).__name__} does not support it; set it to false")


def num_recomputed_blocks(fraction: float, num_blocks: int) -> int:
    """The number of blocks that make up at least this fraction."""
    return math.ceil(round(fraction * num_blocks, 6))  # 0.1 x 30 is a little more than 3


def enable_gradient_checkpointing(model: PreTrainedModel, fraction: float = 1.0) -> None:
    """Recompute the blocks' activations in the backward. Call on the plain model, before or after adding adapters.

    Not the re-entrant kind, which gives adapters behind frozen embeddings no gradient.

    Args:
        fraction: Of the decoder's blocks. The first ones are chosen, since they are recomputed after the activations
            of the others have been freed. A model whose blocks have no switch of their own recomputes all.
    """
    check_gradient_checkpointing(model)
    model.activation_checkpointing_enable({"use_reentrant": False})
    if fraction < 1:
        blocks = find_blocks(model)
        recompute_first_blocks(blocks, num_recomputed_blocks(fraction, len(blocks)))


def recompute_first_blocks(blocks: nn.ModuleList, count: int) -> None:
    """Choose the recomputed blocks of the next forward passes, after `enable_gradient_checkpointing`."""
    for number, block in enumerate(blocks):
        if isinstance(block, GradientCheckpointingLayer):
            block.gradient_checkpointing = number < count


class PassLimit(NamedTuple):
    """A pass of at most so many tokens fits if this fraction of the blocks is recomputed."""

    tokens: int
    fraction: float


class PlannedRecomputation(NamedTuple):
    """The fraction of the blocks that the largest pass recomputes.

    Attributes:
        limits: For lower fractions, ascending. Within them, no pass needs more memory than the largest one.
    """

    fraction: float
    limits: Sequence[PassLimit]

    def fraction_for(self, num_tokens: int) -> float:
        """Return the lowest fraction with which a pass fits."""
        return next((limit.fraction for limit in self.limits if num_tokens <= limit.tokens), self.fraction)
