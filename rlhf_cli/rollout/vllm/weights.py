"""A policy's weights as vLLM reads them: adapters merged, under the names and in the layout of a checkpoint.

They are safetensors files in CPU memory, which vanish with the process that made them. There is one copy per node: its
ranks each write some of the blocks, and every vLLM worker on the node reads all of them. A GPU never holds more than
one block and one further tensor for this.
"""

from __future__ import annotations

import copy
import os
import re
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, BinaryIO

import torch
from peft.tuners.tuners_utils import BaseTunerLayer
from safetensors.torch import save
from torch import Tensor, nn
from transformers import MODEL_FOR_CAUSAL_LM_MAPPING
from transformers.core_model_loading import revert_weight_conversion

from rlhf_cli.errors import ModelError
from rlhf_cli.files import memory_file
from rlhf_cli.models import architecture
from rlhf_cli.models.load import meta_model
from rlhf_cli.models.lora import merged_copies, wrapped_copies
from rlhf_cli.models.token_rows import rows_of, with_rows_written
from rlhf_cli.runtime.distributed import Ranks, gather_objects
from rlhf_cli.runtime.engine import gathered

BLOCK_NAME = re.compile(r".*?\.\d+(?=\.|$)")  # model.layers.3
SIGLIP_NAME = re.compile(r"vision_tower\.(?!vision_model\.)")


@contextmanager
def weight_files(model: nn.Module | None, ranks: Ranks, with_towers: bool = False) -> Iterator[list[str]]:
    """Yield the paths of files that hold all weights of a causal LM. All ranks enter and leave.

    Args:
        model: Plain or with adapters. If it is sharded by ZeRO-3, it must be without DeepSpeed's hooks. If not, all
            but one rank per node may pass None.
        with_towers: See `served_model`.
    """
    host = socket.gethostname()
    writers = gather_objects(host if model is not None else None)
    with ExitStack() as stack:
        paths = []
        if model is not None:
            for file in write_weights(model, writers[: ranks.rank].count(host), writers.count(host), with_towers):
                stack.enter_context(file)
                paths.append(f"/proc/{os.getpid()}/fd/{file.fileno()}")
        yield [path for node, written in gather_objects((host, paths)) if node == host for path in written]


def write_weights(model: nn.Module, part: int, num_parts: int, with_towers: bool = False) -> Iterator[BinaryIO]:
    """Write every `num_parts`-th block, starting at block `part`, to a file each. The caller closes the files."""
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
            yield _write_file(checkpoint_weights(shell, weights))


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
    converted = revert_weight_conversion(shell, {name: tensor.cpu() for name, tensor in weights.items()})
    # vLLM reads only the published layout, which transformers does not restore for these.
    if shell.config.model_type in ("gemma3", "llava") and shell.config.vision_config.model_type != "pixtral":
        converted = {SIGLIP_NAME.sub("vision_tower.vision_model.", name): tensor for name, tensor in converted.items()}
    if shell.config.model_type == "qwen3_vl_moe":
        converted |= {name: tensor.cpu().mT for name, tensor in weights.items() if ".experts." in name}
    # The results may be views of one tensor, which safetensors rejects.
    return {name: tensor.clone(memory_format=torch.contiguous_format) for name, tensor in converted.items()}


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
    return {name: tensor for name, tensor in tensors if name not in module._non_persistent_buffers_set}


def _merged_weights(name: str, layer: nn.Module) -> dict[str, Tensor]:
    """Copies of a layer's weights with its adapter merged in, by full name."""
    prefix = f"{name}." if name else ""
    if not isinstance(layer, BaseTunerLayer):
        copies = {key: tensor.detach().clone() for key, tensor in _own_weights(layer).items()}
        plain = copies if rows_of(layer) is None else with_rows_written(layer, copies)
        return {prefix + key: tensor for key, tensor in plain.items()}
    with merged_copies(layer):
        if not all(part.merged for part in layer.modules() if isinstance(part, BaseTunerLayer)):
            raise ModelError(f"the adapter on {name} cannot be merged for vLLM; use generation.engine=own")
        return {prefix + key: tensor.detach() for key, tensor in _own_weights(layer.get_base_layer()).items()}


def _write_file(weights: dict[str, Tensor]) -> BinaryIO:
    file = open(memory_file("weights"), "wb")  # noqa: SIM115 - the caller closes it
    file.write(save(weights))
    file.flush()
    return file
