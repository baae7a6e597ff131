"""Give a model's tensors the names that they have in its base's files."""

from __future__ import annotations

import re
from collections.abc import Collection
from pathlib import Path
from typing import Any, NamedTuple

import torch
from safetensors import safe_open
from torch import Tensor
from transformers import PreTrainedModel
from transformers.conversion_mapping import get_model_conversion_mapping
from transformers.core_model_loading import WeightConverter, dot_natural_key, revert_weight_conversion
from transformers.utils import SAFE_WEIGHTS_INDEX_NAME, SAFE_WEIGHTS_NAME

from rlhf_cli.common.presence import is_file
from rlhf_cli.models.classes import is_classifier
from rlhf_cli.models.internals.of_transformers import ignored_tensors, using_weight_conversions
from rlhf_cli.models.save.base import read_settings
from rlhf_cli.store.layout import CONFIG

# Attention masks and rotary tables that older versions of transformers stored beside the weights.
OLD_BUFFER = re.compile(r"(attn|attention)\.(masked_)?bias$|inv_freq$")
HEAD = re.compile(r"(^|\.)(score|lm_head|embed_out)\.")  # may be missing from the base: new, or no longer tied


class Loading(NamedTuple):
    """How transformers loads a checkpoint into a model.

    renamed: Stored name by the model's name, for tensors that are loaded as they are.
    converted: The model's names of tensors that are fused or split while loading, such as experts.
    unused: Stored names without a place in the model.
    transforms: transformers' conversions that apply to the checkpoint.
    lacks_prefix: The checkpoint is that of a bare backbone, as GPT-2's is.
    """

    renamed: dict[str, str]
    converted: set[str]
    unused: list[str]
    transforms: list[Any]
    lacks_prefix: bool

    @property
    def found(self) -> set[str]:
        return self.renamed.keys() | self.converted


def as_in_base(shell: PreTrainedModel, state_dict: dict[str, Tensor], base: Path) -> dict[str, Tensor] | None:
    """The tensors to write, by their names in the base.

    Args:
        shell: The model on the meta device.
        state_dict: Its tensors; of tied names one is enough.
        base: The directory of the base.

    Returns:
        None if the base's names do not describe this model, as with the blocks of an MXFP4 checkpoint.
    """
    files = stored_files(base)
    loading = _trace_loading(shell, files)
    tensors = _tied_as_in_base(shell, state_dict, loading.found)
    new = tensors.keys() - loading.found
    if not all(HEAD.search(name) for name in new):
        return None
    # transformers 4 takes a checkpoint without the prefix for a bare backbone, and would skip a new head.
    prefix = f"{shell.base_model_prefix}." if new and loading.lacks_prefix else ""
    named = {name: tensors[name] for name in new}
    named |= {prefix + loading.renamed[name]: tensor for name, tensor in tensors.items() if name in loading.renamed}
    if loading.converted:
        with using_weight_conversions(shell, loading.transforms):
            named |= revert_weight_conversion(shell, {name: tensors[name] for name in loading.converted})
        named |= _transposed_as_in_base(named, files)
    written = _trace_loading(shell, named)
    if written.unused or written.found != tensors.keys():
        return None
    if not prefix:
        named |= _unloaded_tensors(shell, {name: files[name] for name in loading.unused}, base)
    return named


def stored_files(base: Path) -> dict[str, Path]:
    """The file of each tensor in a checkpoint."""
    if is_file(base / SAFE_WEIGHTS_NAME):
        with safe_open(base / SAFE_WEIGHTS_NAME, "pt") as file:
            return dict.fromkeys(file.keys(), base / SAFE_WEIGHTS_NAME)
    index = read_settings(base / SAFE_WEIGHTS_INDEX_NAME).get("weight_map", {})
    return {name: base / file for name, file in index.items()}


def _transposed_as_in_base(named: dict[str, Tensor], files: dict[str, Path]) -> dict[str, Tensor]:
    """The stacked experts that the base stores transposed (Qwen3-VL MoE). transformers does not turn them back."""
    turned = {}
    for name, tensor in named.items():
        if tensor.dim() == 3 and name in files and tensor.shape != tensor.mT.shape:
            with safe_open(files[name], "pt") as file:
                if tuple(file.get_slice(name).get_shape()) == tensor.mT.shape:
                    turned[name] = tensor.mT.contiguous()
    return turned


def _trace_loading(shell: PreTrainedModel, stored_names: Collection[str]) -> Loading:
    expected = shell.state_dict().keys()
    transforms = get_model_conversion_mapping(shell)
    in_order = sorted(transforms, key=lambda transform: isinstance(transform, WeightConverter))
    renamed = {}
    converted = set()
    unused = []
    used: set[int] = set()
    lacks_prefix = False
    for stored in sorted(stored_names, key=dot_natural_key):
        name, applied = _apply_transforms(stored, in_order)
        if name not in expected and stored in expected:
            name = stored
            applied = []
        if name not in expected and f"{shell.base_model_prefix}.{name}" in expected:
            name = f"{shell.base_model_prefix}.{name}"
            lacks_prefix = True
        if name not in expected:
            unused.append(stored)
            continue
        used.update(map(id, applied))
        if applied and isinstance(applied[-1], WeightConverter):
            converted.add(name)
        else:
            renamed[name] = stored
    return Loading(renamed, converted, unused, [t for t in transforms if id(t) in used], lacks_prefix)


def _apply_transforms(name: str, transforms: list[Any]) -> tuple[str, list[Any]]:
    """The name after all renamings and at most one conversion, and those of them that matched."""
    applied = []
    for transform in transforms:
        name, pattern = transform.rename_source_key(name)
        if pattern is not None:
            applied.append(transform)
            if isinstance(transform, WeightConverter):
                break
    return name, applied


def _tied_as_in_base(shell: PreTrainedModel, state_dict: dict[str, Tensor], stored: set[str]) -> dict[str, Tensor]:
    """Of two tied names, keep those that the base has: some store the head although it equals the embeddings."""
    tensors = dict(state_dict)
    for target, source in shell.all_tied_weights_keys.items():
        tied = tensors.get(target, state_dict[source])
        if not torch.equal(tied, state_dict[source]):
            continue
        tensors.pop(target, None)
        if target in stored:
            tensors[target] = tied.clone()
            if source not in stored:
                tensors.pop(source, None)
    return tensors


def _unloaded_tensors(shell: PreTrainedModel, files: dict[str, Path], base: Path) -> dict[str, Tensor]:
    """The base's tensors that belong to the architecture although transformers skips them, such as layers for
    multi-token prediction. Other programs expect them, since config.json announces them."""
    settings = read_settings(base / CONFIG)
    if is_classifier(shell.config) or settings.get("quantization_config"):
        return {}
    skipped = ignored_tensors(shell) or ()
    rows_before = (settings.get("text_config") or settings).get("vocab_size")
    has_grown = rows_before != shell.config.get_text_config().vocab_size
    tensors = {}
    for name, path in files.items():
        is_buffer = OLD_BUFFER.search(name)
        if is_buffer or any(re.search(pattern, name) for pattern in skipped):
            with safe_open(path, "pt") as file:
                tensor = file.get_tensor(name)
            if has_grown and tensor.shape[:1] == (rows_before,):
                return {}  # they have their own embeddings, without the new tokens
            tensors[name] = tensor if is_buffer or not tensor.is_floating_point() else tensor.to(shell.dtype)
    return tensors
