"""Write and read a model's replaced rows (models/token_rows.py) as an adapter's `trainable_token_indices`."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from peft.utils.other import TrainableTokensWrapper
from torch import Tensor, nn

from rlhf_cli.models.architecture import has_tied_head, head, plain_model, vocab_size
from rlhf_cli.models.internals.of_peft import finds_tied_layers
from rlhf_cli.models.lora.stored import PREFIX, ROWS_SUFFIX
from rlhf_cli.models.token_rows import ROWS, can_replace_rows, layers_with_rows, replace_rows, replaced_ids


class StoredRows(NamedTuple):
    """values (K, H) replace the rows `ids` of layers that share one weight."""

    layers: list[nn.Module]
    ids: list[int]
    values: Tensor


def _fits_peft(model: nn.Module, layers: list[Any]) -> bool:
    """Whether PEFT computes the same with replaced rows in these layers. It drops a head's bias, and ties by config."""
    is_tied = len(layers) == 2 and layers[0].weight is layers[1].weight
    is_plain = all(can_replace_rows(layer) and getattr(layer, "bias", None) is None for layer in layers)
    is_tied_for_peft = has_tied_head(model) and finds_tied_layers(plain_model(model))
    return is_plain and is_tied == has_tied_head(model) == is_tied_for_peft


def can_add_rows(model: Any, layers: list[Any]) -> bool:
    """Whether a PEFT model's adapter can take rows of these layers in addition to what it holds already."""
    names = [name for name, module in plain_model(model).named_modules() if module in layers]
    brings_weights = any(f"{PREFIX}{name}.weight" in getattr(model, "inherited_tensors", {}) for name in names)
    has_peft_rows = any(isinstance(module, TrainableTokensWrapper) for module in model.modules())
    return _fits_peft(model, layers) and not brings_weights and not has_peft_rows


def can_train_rows(base: Any, adapted: Collection[str]) -> bool:
    """Whether a new adapter of a causal LM, on the layers of these names, can hold rows of its embeddings and head."""
    layers = _token_layers(base)
    is_adapted = any(name.removesuffix(".weight") in layers for name in adapted)
    return head(base) is not None and not is_adapted and _fits_peft(base, list(layers.values()))


def declare_rows(model: Any) -> None:
    """Name the replaced rows of a PEFT model in its config, which is saved with the adapter."""
    plain = plain_model(model)
    layers = _stored_layers(plain)
    if not layers:
        return
    indices: list[int] | dict[str, list[int]]
    if list(layers.values()) == [plain.get_input_embeddings()]:
        indices = replaced_ids(plain.get_input_embeddings())
    else:
        indices = {_short_name(plain, name): replaced_ids(layer) for name, layer in layers.items()}
    model.active_peft_config.trainable_token_indices = indices


def row_tensors(model: nn.Module, state_dict: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """The replaced rows in a PEFT model's state dict, by their names in an adapter's file."""
    names = _stored_layers(plain_model(model))
    return {PREFIX + name + ROWS_SUFFIX: state_dict[f"{PREFIX}{name}.{ROWS}"] for name in names}


def take_rows(base: Any, settings: Any, tensors: dict[str, Tensor]) -> list[StoredRows]:
    """Remove an adapter's trainable tokens from its settings and tensors, for `restore_rows`.

    They are left to PEFT if they are in other layers than the embeddings and the head, or if the adapter changes these
    layers in another way too. Raises ValueError for rows that do not fit the base.
    """
    indices = getattr(settings, "trainable_token_indices", None)
    if not indices or not _can_take_rows(base, tensors):
        return []
    layers = _token_layers(base)
    taken = []
    for name in _names_with_rows(tensors):
        layer = layers[name]
        ids = _token_ids(indices, name)
        values = tensors.pop(PREFIX + name + ROWS_SUFFIX)
        width = getattr(layer, "embedding_dim", None) or layer.in_features
        if values.shape != (len(set(ids)), width) or not all(0 <= token < vocab_size(base) for token in ids):
            raise ValueError(f"trainable_token_indices {ids} and rows of shape {tuple(values.shape)} in {name}")
        sharing_weight = list(layers.values()) if has_tied_head(base) else [layer]
        taken.append(StoredRows(sharing_weight, ids, values))
    settings.trainable_token_indices = None
    return taken


def _can_take_rows(base: Any, tensor_names: Collection[str]) -> bool:
    """Return whether replaced rows compute the same as PEFT's layers would with an adapter's tensors."""
    layers = _token_layers(base)
    names = _names_with_rows(tensor_names)
    if not set(names) <= layers.keys():
        return False
    if not names and head(base) is not None:  # only a classifier may have none left: it drops the rows of the head
        return False
    changed = {name: layers[name] for name in names}
    if has_tied_head(base):
        if list(changed.values()) != [base.get_input_embeddings()]:
            return False
        changed = layers
    prefixes = tuple(f"{PREFIX}{name}." for name in changed)
    has_other_changes = any(name.startswith(prefixes) and not name.endswith(ROWS_SUFFIX) for name in tensor_names)
    return not has_other_changes and _fits_peft(base, list(changed.values()))


def _token_layers(base: Any) -> dict[str, Any]:
    """Return the embeddings and the head, by name."""
    layers = (base.get_input_embeddings(), head(base))
    return {name: module for name, module in base.named_modules() if module in layers}


def _names_with_rows(tensor_names: Collection[str]) -> list[str]:
    """Name the layers for which an adapter stores rows."""
    row_names = [name for name in tensor_names if name.endswith(ROWS_SUFFIX)]
    return sorted({name.removeprefix(PREFIX).removesuffix(ROWS_SUFFIX) for name in row_names})


def _token_ids(indices: list[int] | dict[str, list[int]], layer_name: str) -> list[int]:
    """Return the tokens that `trainable_token_indices` lists for a layer."""
    if not isinstance(indices, dict):
        return indices
    return next((ids for key, ids in indices.items() if layer_name.endswith(key.rpartition(".")[2])), [])


def restore_rows(model: Any, taken: list[StoredRows], trainable: bool) -> None:
    """Give a PEFT model the rows that `take_rows` took from its adapter."""
    for rows in taken:
        replace_rows(rows.layers, rows.ids, rows.values, trainable)
    declare_rows(model)


def _stored_layers(plain: Any) -> dict[str, Any]:
    """PEFT stores the rows of a tied head with the embeddings."""
    tied_head = head(plain) if has_tied_head(plain) else None
    return {name: layer for name, layer in layers_with_rows(plain).items() if layer is not tied_head}


def _short_name(plain: nn.Module, name: str) -> str:
    """The last component if it is unambiguous, since it also fits a wrapper's text-only class."""
    leaf = name.rpartition(".")[2]
    return leaf if sum(other.endswith(leaf) for other, _ in plain.named_modules()) == 1 else name
