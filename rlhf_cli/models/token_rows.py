"""Trainable replacements for a few rows of a frozen embedding matrix or output head.

A layer keeps its `weight` and gains the parameter `token_rows` (K, H), which replaces the rows `token_ids` (K,). As a
parameter of the layer itself it is sharded and gathered with the weight, and tied layers share it as they share the
weight. No (V, H) copy or gradient is made, unlike in PEFT's trainable tokens, whose file format lora/rows.py writes.

Shapes: V vocabulary, H width, K replaced rows.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from types import MethodType
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from rlhf_cli.models.internals.of_torch import has_own_parameter
from rlhf_cli.ops.logprobs import ReplacedRows

ROWS = "token_rows"


def rows_of(layer: nn.Module | None) -> ReplacedRows | None:
    """The layer's replaced rows, if it has any."""
    if layer is None or not has_own_parameter(layer, ROWS):
        return None
    values = layer.get_parameter(ROWS)
    return ReplacedRows(layer.get_buffer("token_ids").to(values.device), values)


def replaced_ids(layer: nn.Module | None) -> list[int]:
    return [] if layer is None or not has_own_parameter(layer, ROWS) else layer.get_buffer("token_ids").tolist()


def layers_with_rows(model: nn.Module) -> dict[str, Any]:
    return {name: module for name, module in model.named_modules() if has_own_parameter(module, ROWS)}


def can_replace_rows(layer: nn.Module | None) -> bool:
    """Whether the layer is a plain linear layer or a plain or scaled embedding: not quantized, and not adapted."""
    if isinstance(layer, nn.Embedding):
        return type(layer).forward is nn.Embedding.forward or hasattr(layer, "embed_scale")
    return isinstance(layer, nn.Linear) and type(layer).forward is nn.Linear.forward


def replace_rows(layers: Sequence[Any], ids: Sequence[int], values: Tensor, trainable: bool = True) -> None:
    """Make the layers, which share one weight, compute with `values` (K, H) in the rows `ids`.

    Call it before `enable_loss`. Earlier replacements are dropped.
    """
    weight = layers[0].weight
    rows = nn.Parameter(values.detach().to(weight.device, weight.dtype, copy=True), requires_grad=trainable)
    for layer in layers:
        layer.register_parameter(ROWS, rows)
        layer.register_buffer("token_ids", torch.tensor(ids, device=weight.device), persistent=False)
        layer.forward = MethodType(_embed if isinstance(layer, nn.Embedding) else head_logits, layer)


def remove_rows(layer: nn.Module) -> None:
    """Make the layer compute with its weight alone again."""
    for name in (ROWS, "token_ids", "forward"):
        delattr(layer, name)


def head_logits(head: Any, hidden: Tensor) -> Tensor:
    """The logits (..., V) of hidden states (..., H)."""
    logits = F.linear(hidden, head.weight, head.bias)
    if (rows := rows_of(head)) is None:
        return logits
    replaced = F.linear(hidden, rows.values, None if head.bias is None else head.bias[rows.ids])
    return logits.index_copy(-1, rows.ids, replaced)


def _embed(self: Any, input_ids: Tensor) -> Tensor:
    rows = rows_of(self)
    assert rows is not None
    is_replaced, slots = (input_ids[..., None] == rows.ids).max(-1)
    usual = type(self).forward(self, input_ids)
    # The class's own forward looks the rows up too, since it may scale them.
    attributes = vars(self)  # these take precedence over a module's parameters
    padding_idx = self.padding_idx
    attributes.update(weight=rows.values, padding_idx=None)
    try:
        replaced = type(self).forward(self, slots)
    finally:
        del attributes["weight"]
        self.padding_idx = padding_idx
    return torch.where(is_replaced[..., None], replaced, usual)


def with_rows_written(model: nn.Module, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """The state dict of the plain model that computes what `model` does.

    Args:
        model: A model or one layer. Its own parameters are not read, so they may be sharded.
        tensors: A copy of its state dict. The weights that have replaced rows are changed in place.
    """
    plain = dict(tensors)
    for name, layer in layers_with_rows(model).items():
        prefix = f"{name}." if name else ""
        weight = plain[f"{prefix}weight"]
        weight[replaced_ids(layer)] = plain.pop(prefix + ROWS).to(weight)
    return plain
