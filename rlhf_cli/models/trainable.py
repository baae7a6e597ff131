"""Which parameters train: all, the last blocks, names that match, or blocks drawn at random (LISA)."""

from __future__ import annotations

import hashlib
import random
import re
from collections.abc import Collection
from typing import NamedTuple

from torch import nn
from transformers import PreTrainedModel

from rlhf_cli.errors import ModelError, UnknownStructure
from rlhf_cli.models.architecture import (
    decoder,
    has_tied_head,
    is_trained_vision,
    num_layers,
    plain_model,
    tower_parameters,
)
from rlhf_cli.options.schema import TrainableConfig


def apply_trainable(
    model: PreTrainedModel,
    trainable: TrainableConfig,
    seed: int = 0,
    train_vision: str = "none",
    trained: Collection[str] = (),
) -> None:
    """Set requires_grad of every parameter as model.trainable says. Mode lisa: the draw number 0.

    The score head of a reward model is trained in every mode: it starts at random. The other towers of a multimodal
    wrapper are frozen, except for what `train_vision` names or a resumed run has `trained` so far.
    Raises ModelError: more last layers than there are, a pattern that no name matches.
    """
    if trainable.mode == "all":
        model.requires_grad_(True)
    elif trainable.mode == "last_layers":
        _train_last_layers(model, trainable.last_layers)
    elif trainable.mode == "patterns":
        _train_patterns(model, trainable.patterns)
    else:
        model.requires_grad_(True)
        lisa_apply(model, lisa_draw(len(find_blocks(model)), trainable.lisa_layers, seed, 0))
    score = getattr(model, "score", None)
    if isinstance(score, nn.Module):
        score.requires_grad_(True)
    for name, parameter in tower_parameters(model).items():
        parameter.requires_grad_(is_trained_vision(name, train_vision) or name in trained)


def lisa_draw(num_blocks: int, lisa_layers: int, seed: int, draw_index: int) -> list[int]:
    """The blocks that train during one interval, ascending; a function of its arguments alone, so that a resumed run
    draws the same (LISA, Pan et al. 2403.17919: uniform, without replacement)."""
    if lisa_layers > num_blocks:
        raise ModelError(f"model.trainable.lisa_layers: got {lisa_layers}; the model has {num_blocks} blocks")
    digest = hashlib.sha256(f"lisa/{seed}/{draw_index}".encode()).digest()
    return sorted(random.Random(int.from_bytes(digest[:8], "big")).sample(range(num_blocks), lisa_layers))


def lisa_apply(model: PreTrainedModel, layers: list[int]) -> None:
    """Train these blocks and freeze the others. Embeddings, final norm and head stay as `apply_trainable` set them."""
    for index, block in enumerate(find_blocks(model)):
        block.requires_grad_(index in layers)


def find_blocks(model: PreTrainedModel) -> nn.ModuleList:
    """The transformer blocks, first to last."""
    count = num_layers(model)
    for child in (child for parent in decoder(model).modules() for child in parent.children()):
        if isinstance(child, nn.ModuleList) and len(child) == count:
            return child
    raise UnknownStructure(
        f"model.trainable.mode: the blocks of {type(model).__name__} cannot be found; use mode=patterns with names"
        f" such as {_sample_names(model)}"
    )


def _train_last_layers(model: PreTrainedModel, last_layers: int) -> None:
    blocks = find_blocks(model)
    if last_layers > len(blocks):
        raise ModelError(f"model.trainable.last_layers: got {last_layers}; the model has {len(blocks)} blocks")
    model.requires_grad_(False)
    for block in list(blocks)[len(blocks) - last_layers :]:
        block.requires_grad_(True)
    parent = next(module for module in model.modules() if any(child is blocks for child in module.children()))
    for name, child in parent.named_children():
        # The final norm; BLOOM has one behind its embeddings, too.
        if "norm" in type(child).__name__.lower() and "embed" not in name:
            child.requires_grad_(True)


def _train_patterns(model: PreTrainedModel, patterns: list[str]) -> None:
    model.requires_grad_(False)
    towers = tower_parameters(model)
    for pattern in patterns:
        try:
            matches = [p for name, p in model.named_parameters() if re.search(pattern, name) and name not in towers]
        except re.error as error:
            raise ModelError(f"model.trainable.patterns: {pattern!r} is not a regular expression: {error}") from error
        if not matches:
            raise ModelError(
                f"model.trainable.patterns: {pattern!r} matches no parameter of the language model;"
                f" examples: {_sample_names(model)}"
            )
        for parameter in matches:
            parameter.requires_grad_(True)


def matching_patterns(model: nn.Module, patterns: list[str]) -> list[str]:
    """Those patterns that some parameter's name matches."""
    return [p for p in patterns if any(re.search(p, name) for name, _ in model.named_parameters())]


def _sample_names(model: nn.Module) -> str:
    towers = tower_parameters(model)
    names = [name for name, _ in model.named_parameters() if name not in towers]
    return ", ".join(dict.fromkeys([names[0], names[len(names) // 2], names[-1]]))


class ParameterCount(NamedTuple):
    trainable: int
    total: int


def count_parameters(model: nn.Module) -> ParameterCount:
    """Trainable and total parameters; right for sharded (ZeRO-3) and 4-bit ones too, tied ones count once."""
    sizes = [(_numel(p), p.requires_grad) for p in model.parameters()]
    return ParameterCount(sum(n for n, trains in sizes if trains), sum(n for n, _ in sizes))


def multiplied_parameters(model: nn.Module) -> ParameterCount:
    """Parameters that a token is multiplied with: not other towers, nor input embeddings that are not also the head."""
    counted = count_parameters(model)
    unused = list(tower_parameters(model).values())
    if not has_tied_head(model):
        unused += plain_model(model).get_input_embeddings().parameters()
    return ParameterCount(
        counted.trainable - sum(_numel(p) for p in unused if p.requires_grad), counted.total - sum(map(_numel, unused))
    )


def _numel(parameter: nn.Parameter) -> int:
    if hasattr(parameter, "ds_numel"):
        return int(parameter.ds_numel)
    state = getattr(parameter, "quant_state", None)  # bitsandbytes packs two 4-bit numbers into a byte
    return int(state.shape.numel()) if state is not None else parameter.numel()
