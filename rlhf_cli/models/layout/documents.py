"""Attention within the documents of packed or padded rows, without the dense mask that transformers would build.

Shapes: B rows, T tokens, N = B x T; H query heads, K key/value heads, D head width.
"""

from __future__ import annotations

from itertools import chain, pairwise
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from rlhf_cli.models import architecture
from rlhf_cli.models.internals.of_transformers import attention_implementation
from rlhf_cli.models.layout import long_rows
from rlhf_cli.models.layout.recurrent import enable_borders
from rlhf_cli.models.layout.row_layout import LAYOUT, Kernels, RowLayout, why_no_layout
from rlhf_cli.models.layout.scans import BORDERS, Borders
from rlhf_cli.models.layout.varlen import Spans

MIN_LENGTH = "documents_min_length"  # the attribute of a model


class Segment(NamedTuple):
    """Consecutive documents that one call computes: a long one alone, or any number of others."""

    num_tokens: int
    spans: Spans
    is_long: bool


class Documents(RowLayout):
    """Rows in which a document begins wherever a position does not follow the one before it, as in transformers."""

    def __init__(self, position_ids: Tensor):
        super().__init__()
        self.lengths = _document_lengths(position_ids)
        self._has_long = max(chain.from_iterable(self.lengths)) >= long_rows.MIN_TOKENS
        self._segments: dict[bool, list[Segment]] = {}

    def attend(self, kernels: Kernels, query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        long = kernels.long if self._has_long else None
        is_packed = any(len(lengths) > 1 for lengths in self.lengths)
        if not is_packed and long is not None:
            return long(query, key, value)
        if kernels.varlen is None:
            return self._one_by_one(kernels, query, key, value) if is_packed else kernels.rows(query, key, value)
        segments = self._segments_of(long is not None, query.device)
        parts = [states.transpose(1, 2).flatten(0, 1) for states in (query, key, value)]
        if len(segments) == 1 and not segments[0].is_long:
            return kernels.varlen(parts[0], parts[1], parts[2], segments[0].spans).unflatten(0, (len(query), -1))
        sizes = [segment.num_tokens for segment in segments]
        outputs = []
        for segment, *states in zip(segments, *(part.split(sizes) for part in parts), strict=True):
            if long is not None and segment.is_long:
                outputs.append(long(*(part.transpose(0, 1)[None] for part in states)).squeeze(0))
            else:
                outputs.append(kernels.varlen(states[0], states[1], states[2], segment.spans))
        return torch.cat(outputs).unflatten(0, (len(query), -1))

    def _one_by_one(self, kernels: Kernels, query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        outputs = []
        for lengths, *row in zip(self.lengths, query.split(1), key.split(1), value.split(1), strict=True):
            documents = zip(*(states.split(lengths, dim=2) for states in row), strict=True)
            outputs += [kernels.rows(*document) for document in documents]
        return torch.cat(outputs, dim=1).squeeze(0).unflatten(0, (len(query), -1))

    def _segments_of(self, separates_long: bool, device: torch.device) -> list[Segment]:
        """Computed once for all layers."""
        if separates_long not in self._segments:
            runs: list[tuple[bool, list[int]]] = []
            for length in chain.from_iterable(self.lengths):
                is_long = separates_long and length >= long_rows.MIN_TOKENS
                if is_long or not runs or runs[-1][0]:
                    runs.append((is_long, []))
                runs[-1][1].append(length)
            segments = [Segment(sum(lengths), Spans.of(lengths, lengths, device), is_long) for is_long, lengths in runs]
            self._segments[separates_long] = segments
        return self._segments[separates_long]


def _document_lengths(position_ids: Tensor) -> list[list[int]]:
    starts: list[list[int]] = [[0] for _ in range(len(position_ids))]
    for row, column in (position_ids.diff(dim=1) != 1).nonzero().tolist():
        starts[row].append(column + 1)
    return [[end - start for start, end in pairwise([*row, position_ids.shape[1]])] for row in starts]


def why_no_documents(model: nn.Module) -> str | None:
    """Why a model, which may be on the meta device, does not get this layout. If None, it is still to be probed."""
    if _uses_flash(model):
        return "uses flash attention, which needs no mask"
    return why_no_layout(model, with_borders=True)


def _uses_flash(model: nn.Module) -> bool:
    return "flash" in (attention_implementation(architecture.text_config(model)) or "")


def use_documents(model: nn.Module, min_length: int | None) -> None:
    """Give this layout to the model's rows of at least `min_length` tokens; None for no rows. Probe the model first."""
    setattr(architecture.plain_model(model), MIN_LENGTH, min_length)


def documents_min_length(model: nn.Module) -> int | None:
    return getattr(architecture.plain_model(model), MIN_LENGTH, None)


def takes_joined_rows(model: nn.Module) -> bool:
    """Whether a row of many packed documents costs the model no more attention than the documents one by one."""
    return documents_min_length(model) == 0 or _uses_flash(model)


def with_documents(model: nn.Module, inputs: dict[str, Any]) -> dict[str, Any]:
    """The inputs of a forward pass, with this layout if the model uses it and they have no other layout or mask.

    Recurrent layers get the borders of packed documents with any kind of attention.
    """
    inputs = inputs | _borders(model, inputs)
    min_length = documents_min_length(model)
    position_ids = inputs.get("position_ids")
    if min_length is None or position_ids is None or LAYOUT in inputs or inputs.get("attention_mask") is not None:
        return inputs
    if position_ids.shape[1] < min_length:
        return inputs
    return inputs | Documents(position_ids).model_inputs(inputs["input_ids"].device)


def _borders(model: nn.Module, inputs: dict[str, Any]) -> dict[str, Borders]:
    position_ids = inputs.get("position_ids")
    has_mask = inputs.get("attention_mask") is not None and LAYOUT not in inputs
    if position_ids is None or has_mask or not enable_borders(model):
        return {}
    rows = _document_lengths(position_ids[0] if position_ids.dim() == 3 else position_ids)  # 3D: with images
    lengths = list(chain.from_iterable(rows))
    return {BORDERS: Borders(lengths, inputs["input_ids"].device)} if len(lengths) > len(rows) else {}
