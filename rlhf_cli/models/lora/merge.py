"""Merge an adapter into its base: W + scale · B · A for every adapted layer (Hu et al., arXiv 2106.09685)."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from peft import PeftModel
from peft.tuners.tuners_utils import BaseTunerLayer
from torch import Tensor, nn
from transformers import PreTrainedModel

from rlhf_cli.models.architecture import has_tied_head, head, text_config
from rlhf_cli.models.lora.rounding import KeptChange
from rlhf_cli.models.token_rows import layers_with_rows, remove_rows, replaced_ids


class Origin(NamedTuple):
    """What `load_adapter` records for a merge, since loading overwrites the base's tensors.

    Attributes:
        folder: Of the adapter.
        replaces_values: It has an effect outside its adapted layers, such as by a trained head or embeddings.
    """

    folder: str
    replaces_values: bool


def adapted_layers(model: nn.Module) -> list[Any]:
    """PEFT's layers, one for each adapted weight."""
    return [module for module in model.modules() if isinstance(module, BaseTunerLayer)]


def merge_adapter(
    model: PeftModel, store: Callable[[Tensor, torch.dtype], Tensor] = Tensor.to, kept: KeptChange | None = None
) -> PreTrainedModel:
    """The plain model that computes what `model` does. The base's weights must be neither sharded nor quantized.

    Each weight is merged in an fp32 copy and rounded once. The copy also keeps a change of the head away from tied
    embeddings, which PEFT's own merge would change too; the result is untied if the two differ.

    Args:
        model: The result of `load_adapter` with `full_precision`. It is unusable afterwards.
        store: Called with each merged weight and its dtype in the base; returns the tensor to keep.
        kept: Counts what is left of each weight's change after `store`.
    """
    was_tied = has_tied_head(model)
    origin: Origin = model.origin
    has_effect = origin.replaces_values
    for layer in adapted_layers(model):
        base = layer.get_base_layer()
        name = getattr(layer, "parameter_name", "weight")
        weight = getattr(base, name, None)
        if not isinstance(weight, nn.Parameter):
            has_effect = True  # or at least, it may have
            continue  # PEFT merges it below, in the base's precision
        exact = weight.detach().to(torch.promote_types(weight.dtype, torch.float32), copy=True)
        setattr(base, name, nn.Parameter(exact, requires_grad=False))
        if has_effect:
            layer.merge()
        else:
            has_effect = _merge_and_compare(layer, name, weight)
        merged_weight = getattr(base, name)
        stored = store(merged_weight.data, weight.dtype)
        if kept is not None:
            kept.add(weight, merged_weight, stored)
        merged_weight.data = stored
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # that layers are merged already, that embeddings were tied
        merged: PreTrainedModel = model.merge_and_unload()
    _merge_rows(merged, store)
    if was_tied:
        _tie_if_equal(merged)
    if kept is not None:
        kept.is_idle = not has_effect
    return merged


def _merge_and_compare(layer: Any, name: str, weight: Tensor) -> bool:
    """Merge a layer whose parameter `name` is a copy of `weight`, and return whether that or its bias changed."""
    before = {name: weight}
    if isinstance(bias := getattr(layer.get_base_layer(), "bias", None), Tensor):
        before["bias"] = bias.detach().clone()
    layer.merge()
    return any(bool((getattr(layer.get_base_layer(), key) != old).any()) for key, old in before.items())


def _merge_rows(model: PreTrainedModel, store: Callable[[Tensor, torch.dtype], Tensor]) -> None:
    """Write replaced rows into copies of the weights, which other models may share. Tied layers get one copy."""
    copies: dict[Tensor, nn.Parameter] = {}
    for layer in layers_with_rows(model).values():
        rows = layer.token_rows
        if rows not in copies:
            weight = layer.weight.detach().clone()
            weight[replaced_ids(layer)] = rows.detach().to(weight)
            copies[rows] = nn.Parameter(store(weight, weight.dtype), requires_grad=False)
        layer.weight = copies[rows]
        remove_rows(layer)


def _tie_if_equal(model: PreTrainedModel) -> None:
    embeddings = model.get_input_embeddings()
    is_tied = torch.equal(embeddings.weight, head(model).weight)
    if is_tied:
        head(model).weight = embeddings.weight
    for config in (model.config, text_config(model)):
        config.tie_word_embeddings = is_tied
