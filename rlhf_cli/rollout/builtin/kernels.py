"""Temporary changes to a model that make decoding faster: merged adapters, and the choice of attention kernel."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from typing import Any

import torch
from peft.tuners.lora import ParamWrapper
from torch import Tensor, nn
from transformers.integrations.sdpa_attention import sdpa_attention_forward
from transformers.masking_utils import sdpa_mask

from rlhf_cli.models import architecture
from rlhf_cli.models.internals.of_torch import cpu_has_amx
from rlhf_cli.models.internals.of_transformers import (
    attention_implementation,
    register_attention,
    set_attention_implementation,
    supports_sdpa,
)
from rlhf_cli.models.layout.recurrent import uses_attention_interface
from rlhf_cli.models.layout.sinks_and_caps import replace_eager_attention
from rlhf_cli.models.lora import merged_copies, merged_copy_bytes
from rlhf_cli.models.memory.estimate import cache_bytes, logit_bytes
from rlhf_cli.models.vision.inputs import vision_of
from rlhf_cli.ops.fast_paths import fast_paths

SINGLE_QUERY = "rlhf_single_query"
# What some models pass beside the mask; transformers' wrapper of the fused kernel knows what to do with it, or refuses.
EXTRAS = ("softcap", "position_bias", "cache", "s_aux")


# --- adapters


@contextmanager
def merged_adapters(model: Any, num_rows: int, num_columns: int) -> Iterator[None]:
    """Inside, a model on a GPU decodes with merged copies of the weights under its adapters, if there is room for them.

    Adapters take two thirds as many kernels again. num_rows, num_columns: of the cache, which needs room, too; as much
    as the copies take is left for activations. On a CPU, and without fast paths, only models with adapters on fused
    experts are merged: PEFT would otherwise merge all experts again in every step.
    """
    weight, copies = next(model.parameters()), merged_copy_bytes(model)
    if weight.device.type != "cuda" or not copies or not fast_paths.are_on:
        adapts_experts = any(isinstance(module, ParamWrapper) for module in model.modules())
        with _merged(model) if adapts_experts else nullcontext():
            yield
        return
    free = torch.cuda.mem_get_info(weight.device)[0]
    free += torch.cuda.memory_reserved(weight.device) - torch.cuda.memory_allocated(weight.device)
    free -= cache_bytes(model.config, weight.dtype, num_rows, num_columns) + logit_bytes(model.config, num_rows)
    with _merged(model) if 2 * copies <= free else nullcontext():
        yield


@contextmanager
def _merged(model: Any) -> Iterator[None]:
    """Not a vision tower's adapters: its cached features must be those that training computes."""
    parts = [model] if vision_of(model) is None else [architecture.decoder(model), architecture.head(model)]
    with ExitStack() as stack:
        for part in parts:
            stack.enter_context(merged_copies(part))
        yield


# --- attention


@contextmanager
def fast_decoding_attention(model: Any) -> Iterator[None]:
    """Inside, the model uses torch's fused kernel, or `single_query_attention` where that is faster.

    Never flash attention, which knows no padding: each layer would copy all keys and values without it, in every step.
    A model whose attention the fused kernel cannot compute (soft-capping, sinks) uses models/layout/sinks_and_caps.py.
    """
    config, weight = model.config, next(model.parameters())
    before = chosen = attention_implementation(config)
    if uses_attention_interface(model):
        if "flash" in (before or ""):  # also kernels from the Hub, such as kernels-community/flash-attn3
            has_sdpa = supports_sdpa(model) and supports_sdpa(architecture.decoder(model))
            chosen = "sdpa" if has_sdpa and not architecture.caps_attention(model) else "eager"
        is_low = weight.dtype in (torch.bfloat16, torch.float16)
        if chosen == "sdpa" and is_low and weight.device.type == "cpu" and not cpu_has_amx():
            register_attention(SINGLE_QUERY, single_query_attention, sdpa_mask)
            chosen = SINGLE_QUERY
    tower = None if vision_of(model) is None else config.vision_config
    of_tower = tower and attention_implementation(tower)

    def use(kernel: str | None) -> None:
        set_attention_implementation(config, kernel)  # which sets that of its parts too
        if tower is not None:  # its cached features must be those that training computes
            set_attention_implementation(tower, of_tower)

    use(chosen)
    if chosen != before:
        replace_eager_attention(model)
    try:
        yield
    finally:
        use(before)


def single_query_attention(
    module: nn.Module,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attention_mask: Tensor | None,
    scaling: float | None = None,
    **kwargs: Any,
) -> tuple[Tensor, None]:
    """Two small matrix products, with the softmax in fp32; for low precision on a CPU without AMX.

    As transformers' attention functions: query (n, H, Q, D), key and value (n, K, C, D) -> (n, Q, H, D), for n rows, H
    heads, K key/value heads, Q queries, C columns, heads of width D. attention_mask: (n, 1, Q, C), True = look.

    torch's fused kernel converts keys to fp32 block by block there, which for a single query costs several times the
    products themselves. In bf16 for 32 rows, 4 heads of 64 and 128 columns: 1.9 ms against 0.25 ms on an AMD EPYC, but
    0.4 ms against 2.1 ms on an Intel Xeon with AMX. In fp32 both take the same time, so fp32 keeps the fused kernel.
    """
    n, heads, num_queries, width = query.shape
    if num_queries != 1 or any(kwargs.get(name) is not None for name in EXTRAS):
        return sdpa_attention_forward(module, query, key, value, attention_mask, scaling=scaling, **kwargs)
    groups = key.shape[1]
    scale = width**-0.5 if scaling is None else scaling
    query = (query * scale).view(n, groups, heads // groups, width)  # heads that share keys, as rows of one product
    scores = torch.matmul(query, key.transpose(2, 3)).float()
    if attention_mask is not None:
        scores.masked_fill_(~attention_mask, float("-inf"))
    output = torch.matmul(scores.softmax(-1).to(value.dtype), value)
    return output.reshape(n, 1, heads, value.shape[-1]), None
