"""A policy's weights as vLLM reads them: adapters merged, under the names and in the layout of a checkpoint.

They are safetensors files in CPU memory, which vanish with the process that made them. There is one copy per node: its
ranks each write some of the blocks, and every vLLM worker on the node reads all of them. For this, a GPU holds one
block, and a converted copy if the checkpoint's layout differs.
"""

from __future__ import annotations

import copy
import json
import mmap
import os
import re
import socket
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

import torch
from peft.tuners.tuners_utils import BaseTunerLayer
from safetensors.torch import save
from torch import Tensor, nn
from transformers import MODEL_FOR_CAUSAL_LM_MAPPING
from transformers.core_model_loading import revert_weight_conversion

from rlhf_cli.common.files import memory_file
from rlhf_cli.distributed.engine import gathered
from rlhf_cli.distributed.ranks import Ranks, gather_objects
from rlhf_cli.errors import ModelError
from rlhf_cli.models import architecture
from rlhf_cli.models.internals.of_torch import is_unsaved_buffer
from rlhf_cli.models.load import meta_model
from rlhf_cli.models.lora import merged_copies, wrapped_copies
from rlhf_cli.models.token_rows import rows_of, with_rows_written

BLOCK_NAME = re.compile(r".*?\.\d+(?=\.|$)")  # model.layers.3
SIGLIP_NAME = re.compile(r"vision_tower\.(?!vision_model\.)")


class WeightFiles:
    """This rank's files, one per block. They stay mapped, so later weights are copied straight into their pages."""

    def __init__(self) -> None:
        self._files: list[tuple[int, dict[str, Tensor]]] = []

    def write(self, model: nn.Module | None, ranks: Ranks, with_towers: bool = False) -> list[str]:
        """Store all weights of a causal LM, and return the paths of this node's files. All ranks call it.

        Args:
            model: Plain or with adapters, and the same in each call. If it is sharded by ZeRO-3, it must be without
                DeepSpeed's hooks. If not, all but one rank per node may pass None.
            with_towers: See `served_model`.
        """
        host = socket.gethostname()
        writers = gather_objects(host if model is not None else None)
        paths = []
        if model is not None:
            paths = self.write_part(model, writers[: ranks.rank].count(host), writers.count(host), with_towers)
        return [path for node, written in gather_objects((host, paths)) if node == host for path in written]

    def write_part(self, model: nn.Module, part: int, num_parts: int, with_towers: bool = False) -> list[str]:
        """Store every `num_parts`-th block, starting at block `part`, and return the paths of their files."""
        for number, weights in enumerate(_blocks(model, part, num_parts, with_towers)):
            if number == len(self._files):
                self._files.append(_mapped_file(weights))
            for name, mapped in self._files[number][1].items():
                mapped.copy_(weights.pop(name))
        return [f"/proc/{os.getpid()}/fd/{descriptor}" for descriptor, _ in self._files]

    def close(self) -> None:
        while self._files:
            os.close(self._files.pop()[0])


@contextmanager
def weight_files(model: nn.Module | None, ranks: Ranks, with_towers: bool = False) -> Iterator[list[str]]:
    """Yield the paths of weights that are stored once; see `WeightFiles.write`."""
    with closing(WeightFiles()) as files:
        yield files.write(model, ranks, with_towers)


def _blocks(model: nn.Module, part: int, num_parts: int, with_towers: bool) -> Iterator[dict[str, Tensor]]:
    shell = served_model(model, with_towers)
    blocks = _layers_by_block(model, shell, with_towers)
    # Nothing is converted or written until every rank has its block: gathering would make the others wait for it.
    for first in range(0, len(blocks), num_parts):
        weights: dict[str, Tensor] = {}
        for number, layers in enumerate(blocks[first : first + num_parts]):
            for name, layer in layers.items():
                with gathered(layer.parameters(recurse=isinstance(layer, BaseTunerLayer))):
                    if number == part:
                        weights |= _merged_weights(name, layer)
        if weights:
            weights = checkpoint_weights(shell, weights)
            yield weights


def served_model(model: nn.Module, with_towers: bool = False) -> Any:
    """The model that vLLM builds for a policy, without storage.

    Of a multimodal model that is the language model alone, if transformers has a class for it, since vLLM's multimodal
    classes need image processors and torchvision. A run with images needs it `with_towers`.
    """
    config = architecture.plain_model(model).config
    has_text_class = type(architecture.text_config(config)) in MODEL_FOR_CAUSAL_LM_MAPPING
    if architecture.is_wrapper(config) and has_text_class and not with_towers:
        config = architecture.text_config(config)
    shell = meta_model(copy.deepcopy(config))
    shell.config.architectures = [type(shell).__name__]
    return shell


def checkpoint_weights(shell: Any, weights: dict[str, Tensor]) -> dict[str, Tensor]:
    """Convert one block's weights as `save_pretrained` would: renamed, and with fused experts split.

    Args:
        shell: The `served_model`.
    """
    converted = revert_weight_conversion(shell, weights)
    # vLLM reads only the published layout, which transformers does not restore for these.
    if shell.config.model_type in ("gemma3", "llava") and shell.config.vision_config.model_type != "pixtral":
        converted = {SIGLIP_NAME.sub("vision_tower.vision_model.", name): tensor for name, tensor in converted.items()}
    if shell.config.model_type == "qwen3_vl_moe":
        converted |= {name: tensor.mT for name, tensor in weights.items() if ".experts." in name}
    return converted


def tied_head_name(model: nn.Module, with_towers: bool = False) -> str | None:
    """The checkpoint name of the head's weight if it always equals the input embeddings, else None."""
    plain = architecture.plain_model(model)
    head = architecture.head(model)
    layers = [wrapped_copies(layer)[-1] for layer in (head, plain.get_input_embeddings())]
    if any(isinstance(layer, BaseTunerLayer) for layer in layers) or layers[0].weight is not layers[1].weight:
        return None
    shell = served_model(model, with_towers)
    (name,) = checkpoint_weights(shell, {f"{_name_of(architecture.head(shell), shell)}.weight": torch.empty(0)})
    return name


def _layers_by_block(model: nn.Module, shell: nn.Module, with_towers: bool) -> list[dict[str, nn.Module]]:
    """The layers that vLLM computes with, by their names in `shell`. A layer outside the blocks is its own group."""
    roots = {"": architecture.plain_model(model)}
    if architecture.is_wrapper(model) and not with_towers:
        roots = {_name_of(part(shell), shell): part(model) for part in (architecture.decoder, architecture.head)}
    blocks: dict[str, dict[str, nn.Module]] = {}
    for prefix, root in roots.items():
        for name, layer in _layers(prefix, root):
            block = BLOCK_NAME.match(name)
            blocks.setdefault(block[0] if block else name, {})[name] = layer
    return list(blocks.values())


def _name_of(module: nn.Module, model: nn.Module) -> str:
    return next(name for name, candidate in model.named_modules() if candidate is module)


def _layers(name: str, module: nn.Module) -> Iterator[tuple[str, nn.Module]]:
    """The modules that hold weights, by their names in a model without PEFT. An adapted layer counts as one module."""
    module = wrapped_copies(module)[-1]
    if isinstance(module, BaseTunerLayer):
        yield name, module
        module = module.get_base_layer()
    elif _own_weights(module):
        yield name, module
    for child_name, child in module.named_children():
        yield from _layers(f"{name}.{child_name}" if name else child_name, child)


def _own_weights(module: nn.Module) -> dict[str, Tensor]:
    """Parameters and persistent buffers, without those of submodules."""
    tensors = [*module.named_parameters(recurse=False), *module.named_buffers(recurse=False)]
    return {name: tensor for name, tensor in tensors if not is_unsaved_buffer(module, name)}


def _merged_weights(name: str, layer: nn.Module) -> dict[str, Tensor]:
    """A layer's weights with its adapter merged in, by full name. They stay valid when ZeRO-3 releases the layer."""
    prefix = f"{name}." if name else ""
    if not isinstance(layer, BaseTunerLayer):
        plain = {key: tensor.detach() for key, tensor in _own_weights(layer).items()}
        if rows_of(layer) is not None:
            plain = with_rows_written(layer, {key: tensor.clone() for key, tensor in plain.items()})
        return {prefix + key: tensor for key, tensor in plain.items()}
    with merged_copies(layer):
        if not all(part.merged for part in layer.modules() if isinstance(part, BaseTunerLayer)):
            raise ModelError(f"the adapter on {name} cannot be merged for vLLM; use generation.engine=own")
        return {prefix + key: tensor.detach() for key, tensor in _own_weights(layer.get_base_layer()).items()}


def _mapped_file(weights: dict[str, Tensor]) -> tuple[int, dict[str, Tensor]]:
    """Make a safetensors file for tensors like these. Returns its descriptor, and the tensors in its pages."""
    # The library's header for empty tensors has the format's names of the dtypes.
    entries = json.loads(save({name: torch.empty(0, dtype=tensor.dtype) for name, tensor in weights.items()})[8:])
    size = 0
    for name, tensor in sorted(weights.items(), key=lambda item: -item[1].itemsize):  # keeps all of them aligned
        entries[name] |= {"shape": tensor.shape, "data_offsets": (size, size + tensor.nbytes)}
        size += tensor.nbytes
    header = json.dumps(entries).encode()
    header += b" " * (-len(header) % 8)
    descriptor = memory_file("weights")
    start = os.write(descriptor, len(header).to_bytes(8, "little") + header)
    os.ftruncate(descriptor, start + size)
    data = torch.frombuffer(mmap.mmap(descriptor, 0), dtype=torch.uint8)[start:]
    regions = {name: data[slice(*entry["data_offsets"])] for name, entry in entries.items()}
    return descriptor, {name: regions[name].view(tensor.dtype).view(tensor.shape) for name, tensor in weights.items()}
