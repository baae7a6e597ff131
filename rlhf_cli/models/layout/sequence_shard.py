"""The model's side of sequence parallelism: one rank's columns of a micro-batch.

The P ranks of a group get the same micro-batch. Each runs the model on 1/P of its columns, and only attention sees
whole rows (distributed/sequence_parallel.py). The model's outputs are then completed on every rank, so a loss is
computed as without sequence parallelism, P times alike. Its backward pass gives each rank the gradient of its own
columns.

Shapes: B rows, T columns, t = ceil(T / P) columns of a rank; H query heads, K key/value heads, D head width.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple, Protocol

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from rlhf_cli.errors import ModelError
from rlhf_cli.models import architecture
from rlhf_cli.models.layout.documents import Documents
from rlhf_cli.models.layout.row_layout import LAYOUT, Attend, Kernels, RowLayout, why_no_layout
from rlhf_cli.ops.masks import kept_indices


class SequenceGroup(Protocol):
    """The ranks that split the same rows. All of them make each call together."""

    rank: int
    size: int

    def sum(self, part: Tensor) -> Tensor:
        """The sum of all ranks' parts. Its gradient goes to this rank's part alone."""

    def attend(self, attend: Attend, query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        """Attention of this rank's columns over all columns; `attend` gets all columns of some of the heads."""


class Columns:
    """The columns of a micro-batch that this rank computes: here all of them."""

    def __init__(self, inputs: dict[str, Any]):
        self._inputs = inputs

    @property
    def inputs(self) -> dict[str, Any]:
        """The backbone's keyword arguments for these columns, on the device."""
        if (position_ids := self._inputs.get("position_ids")) is None:
            return self._inputs
        return self._inputs | {"position_ids": position_ids.to(self._inputs["input_ids"].device, non_blocking=True)}

    def cut(self, tokens: Tensor, padding: int | None = None) -> Tensor:
        """(B, T) -> (B, t). Columns behind T get `padding`, or repeat the last one."""
        return tokens

    def join(self, part: Tensor) -> Tensor:
        """(B, t, ...) -> (B, T, ...)."""
        return part

    def join_marked(self, values: Tensor, mask: Tensor) -> Tensor:
        """Values of this rank's tokens in `mask` (B, T) -> those of all its tokens, row by row."""
        return values

    def sum(self, part: Tensor) -> Tensor:
        """A sum over this rank's columns -> that over all."""
        return part

    def at(self, compute: Callable[[Tensor], Tensor], part: Tensor, rows: Tensor, columns: Tensor) -> Tensor:
        """`compute` of the tokens (rows, columns), (N,) each, of which `part` (B, t, ...) holds this rank's."""
        return compute(part[rows, columns])


class Shard(Columns, RowLayout):
    """This rank's 1/P of the columns."""

    harmless_tensors = ("position_ids", "cache_position")

    def __init__(self, group: SequenceGroup, inputs: dict[str, Any]):
        """inputs: `input_ids` and `position_ids` (B, T), and perhaps those of another layout."""
        RowLayout.__init__(self)
        assert LAYOUT in inputs or "attention_mask" not in inputs, "padding stands behind the tokens, without a mask"
        self.group = group
        self.length = inputs["input_ids"].shape[1]
        self.width = -(-self.length // group.size)
        self.start = group.rank * self.width
        self.inner: RowLayout = inputs.get(LAYOUT) or Documents(inputs["position_ids"])
        own = {name: self.cut(inputs[name]) for name in ("input_ids", "position_ids")}
        Columns.__init__(self, inputs | own)

    @property
    def inputs(self) -> dict[str, Any]:
        return super().inputs | self.model_inputs(self._inputs["input_ids"].device)

    def cut(self, tokens: Tensor, padding: int | None = None) -> Tensor:
        columns = torch.arange(self.start, self.start + self.width, device=tokens.device)
        part = tokens[:, columns.clamp(max=self.length - 1)]
        return part if padding is None else part.masked_fill(columns >= self.length, padding)

    def join(self, part: Tensor) -> Tensor:
        behind = (self.group.size - self.group.rank - 1) * self.width
        return self.sum(F.pad(part, (0, 0) * (part.dim() - 2) + (self.start, behind)))[:, : self.length]

    def join_marked(self, values: Tensor, mask: Tensor) -> Tensor:
        own = self.cut(mask, False)
        spread = values.new_zeros(own.numel()).index_copy(0, kept_indices(own, values.device), values)
        return self.join(spread.view(own.shape)).flatten().index_select(0, kept_indices(mask, values.device))

    def sum(self, part: Tensor) -> Tensor:
        return self.group.sum(part)

    def at(self, compute: Callable[[Tensor], Tensor], part: Tensor, rows: Tensor, columns: Tensor) -> Tensor:
        is_own = columns // self.width == self.group.rank
        values = compute(part[rows[is_own], columns[is_own] - self.start])
        zeros = torch.zeros(len(columns), *values.shape[1:], dtype=values.dtype, device=values.device)
        return self.sum(zeros.index_put((is_own,), values))

    def attend(self, kernels: Kernels, query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        num_padded = self.group.size * self.width - self.length

        def attend_to_rows(*states: Tensor) -> Tensor:
            if not num_padded:
                return self.inner.attend(kernels, *states)
            output = self.inner.attend(kernels, *(part[:, :, : self.length] for part in states))
            return F.pad(output, (0, 0, 0, 0, 0, num_padded))

        return self.group.attend(attend_to_rows, query, key, value)


def own_columns(group: SequenceGroup | None, inputs: dict[str, Any]) -> Columns:
    """This rank's part of a forward pass with these inputs."""
    return Columns(inputs) if group is None else Shard(group, inputs)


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
    if architecture.has_sinks(model):
        return "has an attention sink for each head"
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
