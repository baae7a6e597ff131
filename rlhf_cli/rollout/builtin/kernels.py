"""Temporary changes to a model that make decoding faster: merged adapters, and the choice of attention kernel."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from typing import Any

import torch
from peft.tuners.lora import ParamWrapper

from rlhf_cli.models import architecture
from rlhf_cli.models.internals.of_transformers import (
    attention_implementation,
    register_attention,
    set_attention_implementation,
    supports_sdpa,
)
from rlhf_cli.models.layout.recurrent import uses_attention_interface
from rlhf_cli.models.layout.sinks_and_caps import replace_eager_attention
from rlhf_cli.models.lora import merged_copies, merged_copy_bytes
from rlhf_cli.models.memory.estimate import PAGE_TOKENS, cache_bytes, logit_bytes
from rlhf_cli.models.vision.inputs import vision_of
from rlhf_cli.ops.fast_paths import fast_paths
from rlhf_cli.rollout.builtin.attention import PAGED, paged_attention


@contextmanager
def merged_adapters(model: Any, num_rows: int, num_pages: int) -> Iterator[None]:
    """Inside, a model on a GPU decodes with merged copies of the weights under its adapters, if there is room for them.

    Adapters take two thirds as many kernels again. num_rows, num_pages: of the cache, which needs room, too; as much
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
    columns = num_pages * PAGE_TOKENS // max(1, num_rows)
    free -= cache_bytes(model.config, weight.dtype, num_rows, columns) + logit_bytes(model.config, num_rows)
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


@contextmanager
def fast_decoding_attention(model: Any) -> Iterator[None]:
    """Inside, the model's own attention, which reads the prompts, is torch's fused kernel.

    Never flash attention, which knows no padding: each layer would copy all keys and values without it.
    A model whose attention the fused kernel cannot compute (soft-capping, sinks) uses models/layout/sinks_and_caps.py.
    """
    config = model.config
    before = chosen = attention_implementation(config)
    if uses_attention_interface(model) and "flash" in (before or ""):  # also kernels from the Hub
        has_sdpa = supports_sdpa(model) and supports_sdpa(architecture.decoder(model))
        chosen = "sdpa" if has_sdpa and not architecture.caps_attention(model) else "eager"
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


@contextmanager
def using_paged_attention(model: Any) -> Iterator[None]:
    """Inside, the text decoder calls `paged_attention`."""
    config = architecture.text_config(model)
    before = attention_implementation(config)
    register_attention(PAGED, paged_attention, lambda *args, **options: None)
    set_attention_implementation(config, PAGED)
    try:
        yield
    finally:
        set_attention_implementation(config, before)
