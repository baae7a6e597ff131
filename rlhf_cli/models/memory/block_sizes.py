"""How many numbers a block produces and caches per token, for the memory estimates of models/memory/estimate.py.

With hidden size h, head size d and MLP width I, a block keeps these for the backward pass, per position:

    norms, residuals    3h per norm; 4h per RMSNorm in 16 bits, which keeps its input in fp32
    attention           (2·heads + 2·kv)·d, and 3·(heads + kv)·d more if queries and keys are normalized; eager
                        attention adds 3·heads·length. Sequence parallelism repeats or pads heads until the ranks divide
                        them, and keeps the output twice, before and after its exchange: heads·d more. Without it,
                        packed rows and sliding windows may keep keys and values for every head, and with
                        transformers' attention a mask: length
    recurrent layer     a multiple of its value width (linear attention, Mamba, convolution); rough, as it depends on
                        the kernel
    MLP                 4·I if it is gated, 5·I with gelu_new (computed in five steps), else 2·I
    experts             4·I + 2h for each expert that a token is routed to
    tiled MLP           nothing

The backward pass briefly needs gradients besides:

    experts             3h for each expert that a token is routed to
    tiled MLP           1.5 times the activations of one tile, or the 8h of the norm before it
    sinks, soft cap     four fp32 copies of the scores of one block of queries (models/layout/blockwise.py)
"""

from __future__ import annotations

import sys
from collections.abc import Collection
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn
from transformers import PretrainedConfig

from rlhf_cli.models import architecture
from rlhf_cli.models.dense_mlps import NUM_TILES
from rlhf_cli.models.internals.of_transformers import attention_implementation
from rlhf_cli.models.layout.blockwise import block_size
from rlhf_cli.models.layout.sequence_shard import exchanged_heads
from rlhf_cli.models.layout.sinks_and_caps import BLOCKWISE
from rlhf_cli.models.trainable import count_parameters, find_blocks

GATED_OUTPUTS = ("down_proj", "w2", "output_linear")  # names of the last matrix of a gated MLP
RECURRENT = ("linear_attention", "mamba", "conv")  # layer types whose state does not grow with the sequence
SCORE_BYTES = 16  # in the backward pass of blockwise attention
RECURRENT_ACTIVATIONS = 42  # times the value width, in transformers' torch implementation of gated DeltaNet


def activations_per_position(
    shell: Any,
    dtype: torch.dtype,
    length: int,
    tiled: Collection[nn.Module] = (),
    sequence_parallel: int = 1,
    is_packed: bool = False,
    by_document: bool = False,
    lacks_flash: bool = False,
) -> list[int]:
    """For each block, the numbers that it keeps per position of a sequence of `length` tokens.

    Args:
        tiled: The MLPs that are computed in tiles.
        sequence_parallel: Over how many ranks the sequence is split. The result is per position of one rank.
        is_packed: Whether the sequence consists of several documents.
        by_document: Whether the model gets the layout of models/layout/documents.py where that saves memory.
        lacks_flash: Whether it runs on a GPU without flash attention, where SDPA keeps all scores of grouped heads.
    """
    sizes = []
    layers = zip(find_blocks(shell), _layer_configs(shell.config), _layer_types(shell.config), strict=True)
    for block, config, kind in layers:
        size = _norms(block, config, dtype) + _feed_forward(block, config)
        needs_mask = is_packed or _has_window(shell.config, kind, length)
        size += _mixing(block, config, kind, length, sequence_parallel, needs_mask, by_document, lacks_flash)
        sizes.append(size - sum(_feed_forward(mlp, config) for mlp in block.modules() if mlp in tiled))
    return sizes


def gradients_per_position(shell: Any, tiled: Collection[nn.Module] = ()) -> int:
    """The most numbers per position that a block's backward pass needs in addition to the block's activations."""
    sizes = [0]
    for block, config in zip(find_blocks(shell), _layer_configs(shell.config), strict=True):
        in_tiles = [_feed_forward(mlp, config) for mlp in block.modules() if mlp in tiled]
        sizes += [max(3 * size // (2 * NUM_TILES), 8 * config.hidden_size) for size in in_tiles]
        if any(_stacked_experts(module) is not None for module in block.modules()):
            sizes.append(3 * _top_k(config) * config.hidden_size)
    return max(sizes)


def scores_per_position(shell: Any, dtype: torch.dtype, length: int) -> int:
    """The numbers per position that blockwise attention needs briefly. A fused kernel may fall back to it."""
    if attention_implementation(architecture.text_config(shell)) != BLOCKWISE:
        return 0
    heads = max(_attention_shape(layer)[0] for layer in _layer_configs(shell.config))
    return SCORE_BYTES * heads * min(length, block_size(heads)) // dtype.itemsize


def active_parameters(shell: Any) -> int:
    """The parameters of a model, less those of the experts that a token is not routed to."""
    total = count_parameters(shell).total
    for block, config in zip(find_blocks(shell), _layer_configs(shell.config), strict=True):
        for module in block.modules():
            if (experts := _stacked_experts(module)) is not None:
                total -= count_parameters(module).total * (len(experts) - _top_k(config)) // len(experts)
    return total


class CachedLayer(NamedTuple):
    """A layer's KV cache. `head_width` counts a key and a value; `window` is the most tokens that the layer reads."""

    kv_heads: int
    head_width: int
    window: int


def cached_layers(config: PretrainedConfig) -> list[CachedLayer]:
    """Describe the layers that store keys and values of their own."""
    text = architecture.text_config(config)
    layers = list(zip(_layer_configs(config), _layer_types(config), strict=True))
    num_shared = getattr(text, "num_kv_shared_layers", 0) or 0
    cached = []
    for layer, kind in layers[: len(layers) - num_shared]:
        if "attention" in kind and kind not in RECURRENT:
            _, kv_heads, key_size, value_size = _attention_shape(layer)
            window = _first(text, "sliding_window") if _has_window(config, kind, sys.maxsize) else None
            cached.append(CachedLayer(kv_heads, key_size + value_size, window or sys.maxsize))
    return cached


def cache_per_token(config: PretrainedConfig) -> int:
    """Numbers of keys and values per token, over all blocks. Sliding windows are counted in full."""
    return sum(layer.kv_heads * layer.head_width for layer in cached_layers(config))


def attention_flops(config: PretrainedConfig, lengths: np.ndarray) -> float:
    """FLOPs of attention in a forward pass over sequences of these lengths, shape (N,). Masked pairs do not count."""
    text = architecture.text_config(config)
    tokens = lengths.astype(np.float64)
    longest = int(lengths.max(initial=0))
    total = 0.0
    for layer, kind in zip(_layer_configs(config), _layer_types(config), strict=True):
        if "attention" not in kind or kind in RECURRENT:
            continue
        heads, _, key_size, value_size = _attention_shape(layer)
        window = (
            _first(text, "sliding_window", "attention_chunk_size") if _has_window(config, kind, longest) else longest
        )
        seen = np.minimum(tokens, window)  # by the last token
        pairs = seen * (seen + 1) / 2 + (tokens - seen) * seen
        total += 2.0 * heads * (key_size + value_size) * float(pairs.sum())
    return total


def recurrent_state(config: PretrainedConfig) -> int:
    """Numbers in the states of one sequence, over all recurrent blocks. They are kept in fp32."""
    text = architecture.text_config(config)
    state_size = _first(text, "linear_key_head_dim", "mamba_d_state", "ssm_state_size", "state_size") or 1
    num_layers = sum(kind in RECURRENT for kind in _layer_types(config))
    num_layers += list(_first(text, "layer_types", "layers_block_type") or ()).count("hybrid")  # beside attention
    return num_layers * _value_width(text) * state_size


def _layer_configs(config: PretrainedConfig) -> list[Any]:
    text = architecture.text_config(config)
    if getattr(text, "is_heterogeneous", False):
        return list(text.per_layer_config)
    return [text] * architecture.num_layers(config)


def _layer_types(config: PretrainedConfig) -> list[str]:
    text = architecture.text_config(config)
    count = architecture.num_layers(config)
    kinds = _first(text, "layer_types", "layers_block_type")
    if kinds and len(kinds) == count:
        return [str(kind).replace("hybrid", "full_attention") for kind in kinds]
    return ["full_attention" if _attention_shape(_layer_configs(config)[0])[0] else "mamba"] * count


def _attention_shape(layer: Any) -> tuple[int, int, int, int]:
    """Query heads, key-value heads, and the sizes of a key head and a value head; zeros without attention."""
    heads = getattr(layer, "num_attention_heads", None)
    if not heads:
        return 0, 0, 0, 0
    size = _first(layer, "qk_head_dim", "head_dim") or layer.hidden_size // heads
    return heads, _first(layer, "num_key_value_heads") or heads, size, _first(layer, "v_head_dim") or size


def _value_width(config: Any) -> int:
    if heads := _first(config, "linear_num_value_heads"):
        return int(heads * config.linear_value_head_dim)
    return int((_first(config, "mamba_expand", "expand") or 1) * config.hidden_size)


def _norms(block: nn.Module, config: Any, dtype: torch.dtype) -> int:
    kinds = [type(child).__name__ for child in block.children() if "Norm" in type(child).__name__]
    return config.hidden_size * max(6, sum(4 if "RMS" in kind and dtype.itemsize == 2 else 3 for kind in kinds))


def _has_window(config: PretrainedConfig, kind: str, length: int) -> bool:
    """Whether a layer of this type sees only a part of a sequence of this length."""
    text = architecture.text_config(config)
    is_local = kind in ("sliding_attention", "chunked_attention") or not _first(text, "layer_types")
    window = _first(text, "sliding_window", "attention_chunk_size")
    return is_local and window is not None and length >= window


def _mixing(
    block: nn.Module,
    config: Any,
    kind: str,
    length: int,
    sequence_parallel: int,
    needs_mask: bool,
    by_document: bool,
    lacks_flash: bool,
) -> int:
    if kind in RECURRENT:
        return (6 if kind == "conv" else RECURRENT_ACTIVATIONS) * _value_width(config)
    if "attention" not in kind:  # a block that is only an MLP
        return 0
    heads, kv, key_size, value_size = _attention_shape(config)
    total = (heads + kv) * (key_size + value_size)
    if sequence_parallel > 1:
        exchanged = exchanged_heads(heads, kv, sequence_parallel)
        total = 2 * (exchanged.queries + exchanged.keys) * max(key_size, value_size) + heads * value_size
    elif attention_implementation(config) == "sdpa" and (needs_mask or (lacks_flash and kv < heads)):
        total = 2 * heads * (key_size + value_size)
        if not by_document:
            total += length if needs_mask else 2 * heads * length
    elif attention_implementation(config) == BLOCKWISE and needs_mask and not by_document:
        total += length // 2  # a boolean mask
    if any(name.endswith("q_norm") for name, _ in block.named_modules()):
        total += 3 * (heads + kv) * key_size
    if attention_implementation(config) == "eager":
        total += 3 * heads * length
    return total


def _feed_forward(block: nn.Module, config: Any) -> int:
    hidden = config.hidden_size
    total = 0
    for name, module in block.named_modules():
        if isinstance(module, nn.Linear) and name.removesuffix(".base_layer").rpartition(".")[2] in GATED_OUTPUTS:
            total += 4 * module.in_features
        if (experts := _stacked_experts(module)) is not None:
            _, rows, columns = getattr(experts, "ds_shape", experts.shape)
            total += _top_k(config) * (4 * rows * columns // hidden + 2 * hidden)
    if total:
        return total
    return (5 if "gelu_new" in str(getattr(config, "activation_function", "")) else 2) * _dense_width(config)


def _stacked_experts(module: nn.Module) -> nn.Parameter | None:
    """The last matrices of a module of routed experts, (experts, h, I) or its transpose; None for other modules."""
    experts = getattr(module, "down_proj", None)
    return experts if isinstance(experts, nn.Parameter) else None


def _top_k(config: Any) -> int:
    return int(_first(config, "num_experts_per_tok", "top_k_experts", "moe_topk") or 1)


def _dense_width(config: Any) -> int:
    return int(_first(config, "intermediate_size", "n_inner", "ffn_dim") or 4 * config.hidden_size)


def _first(config: Any, *names: str) -> Any:
    """The first of these settings that the config has and that is not empty, or None."""
    return next((value for name in names if (value := getattr(config, name, None))), None)
