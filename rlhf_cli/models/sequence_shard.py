"""The model's side of sequence parallelism: one rank's columns of a micro-batch.

The P ranks of a group get the same micro-batch. Each runs the model on 1/P of its columns, and only attention sees
whole rows (runtime/sequence_parallel.py). The model's outputs are then completed on every rank, so a loss is computed
as without sequence parallelism, P times alike. Its backward pass gives each rank the gradient of its own columns.

Shapes: B rows, T columns, t = ceil(T / P) columns of a rank; H query heads, K key/value heads, D head width.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple, Protocol

from torch import Tensor, nn

from rlhf_cli.errors import ModelError
from rlhf_cli.models import architecture
from rlhf_cli.models.shared_prefix import why_no_layout

# Queries (B, H, T, D), keys and values (B, K, T, D) -> (B, T, H, D)
Attend = Callable[[Tensor, Tensor, Tensor], Tensor]


class SequenceGroup(Protocol):
    """The ranks that split the same rows. All of them make each call together."""

    rank: int
    size: int

    def sum(self, part: Tensor) -> Tensor:
        """The sum of all ranks' parts. Its gradient goes to this rank's part alone."""

    def attend(self, attend: Attend, query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        """Attention of this rank's columns over all columns; `attend` gets all columns of some of the heads."""


class ExchangedHeads(NamedTuple):
    """Head counts that P divides: each key/value head is repeated, and then heads of zeros are appended."""

    queries: int
    keys: int
    repeats: int


def exchanged_heads(num_heads: int, num_kv_heads: int, size: int) -> ExchangedHeads:
    """The choice with the fewest query heads, and then the fewest keys, for a group of `size` ranks."""
    per_key = num_heads // num_kv_heads
    choices = []
    for repeats in range(1, per_key + 1):
        if per_key % repeats == 0:
            keys = size * -(-num_kv_heads * repeats // size)
            choices.append(ExchangedHeads(keys * per_key // repeats, keys, repeats))
    return min(choices)


def why_not_split(model: nn.Module) -> str | None:
    """Why a model's architecture rules out sequence parallelism. None is not sufficient: probe it as well."""
    if architecture.has_varying_rope(model):
        return "changes its RoPE frequencies with the sequence length"
    if getattr(architecture.text_config(model), "attention_chunk_size", None):
        return "uses chunked attention"
    return why_no_layout(model)


def check_split(model: nn.Module, name: str = "model") -> None:
    """Raise ModelError if `why_not_split` has a reason. The model may be on the meta device."""
    if (reason := why_not_split(model)) is not None:
        raise split_error(name, reason)


def split_error(name: str, reason: str) -> ModelError:
    return ModelError(
        f"train.sequence_parallel: the {name} {reason}, so its rows cannot be split over ranks; set"
        " train.sequence_parallel=1"
    )
