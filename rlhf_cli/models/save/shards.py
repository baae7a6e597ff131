"""Split a model's tensors into the same files as its base's."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from huggingface_hub import split_torch_state_dict_into_shards
from safetensors.torch import save_file
from torch import Tensor
from transformers.utils import SAFE_WEIGHTS_INDEX_NAME, SAFE_WEIGHTS_NAME

from rlhf_cli.common.files import write_json

Shards = dict[str, dict[str, Tensor]]  # tensors by name, by file name


def shards_as_in_base(tensors: dict[str, Tensor], files: Mapping[str, Path], max_size: str | None) -> Shards | None:
    """Put each tensor into the file that has it in the base, and new ones into the last. None if one gets too large."""
    last = max(files.values())
    shards: Shards = {}
    for name, tensor in tensors.items():
        shards.setdefault(files.get(name, last).name, {})[name] = tensor
    if max_size is not None:
        splits = (split_torch_state_dict_into_shards(shard, max_shard_size=max_size) for shard in shards.values())
        if any(split.is_sharded for split in splits):
            return None
    return shards


def write_shards(shards: Shards, directory: Path) -> None:
    for file, tensors in shards.items():
        save_file({name: tensor.contiguous() for name, tensor in tensors.items()}, directory / file, {"format": "pt"})
    if list(shards) != [SAFE_WEIGHTS_NAME]:
        size = sum(tensor.nbytes for tensors in shards.values() for tensor in tensors.values())
        places = {name: file for file, tensors in shards.items() for name in tensors}
        write_json(directory / SAFE_WEIGHTS_INDEX_NAME, {"metadata": {"total_size": size}, "weight_map": places})
