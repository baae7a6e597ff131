"""An attention function for models with sinks (gpt-oss) or a soft cap (Gemma 2), in place of their eager one.

Eager attention keeps a score for each pair of tokens. This function uses varlen_sinks.py where that applies, and
otherwise blockwise.py. Like flash attention, it applies the causal order and the sliding window without a mask.

Shapes: B rows, T queries, S keys; H query heads, K key/value heads, D head width.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import cache
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn
from transformers import PreTrainedModel
from transformers.masking_utils import sdpa_mask
from transformers.modeling_utils import ALL_ATTENTION_FUNCTIONS

from rlhf_cli.common.notices import notify
from rlhf_cli.models import architecture
from rlhf_cli.models.internals.of_transformers import (
    attention_implementation,
    declares_attention_interface,
    register_attention,
    set_attention_implementation,
    supports_flash_attention,
)
from rlhf_cli.models.layout.blockwise import Blockwise
from rlhf_cli.models.layout.kernel_checks import TOLERANCE, Heads
from rlhf_cli.models.layout.varlen import AttendVarlen, Spans
from rlhf_cli.models.layout.varlen_sinks import sink_kernel

BLOCKWISE = "rlhf_blockwise"  # transformers treats names with "sdpa" or "flash" specially


def replace_eager_attention(model: PreTrainedModel) -> None:
    """Give this function to a model that needs it, if it computes what the model's own does. Reads no weights."""
    config = architecture.text_config(model)
    if attention_implementation(config) != "eager" or not _needs_no_mask(model):
        return
    has_sinks = architecture.has_sinks(model)
    has_cap = architecture.caps_attention(model)
    if not (has_sinks or has_cap):
        return
    eager = getattr(inspect.getmodule(type(architecture.decoder(model))), "eager_attention_forward", None)
    if eager is None or not _equals(eager, has_sinks, has_cap):
        name = type(model).__name__
        notify("slow_path", f"{name} keeps eager attention, whose memory is quadratic in the length", subject=name)
        return
    if BLOCKWISE not in ALL_ATTENTION_FUNCTIONS:  # `enable_layouts` may have wrapped it
        register_attention(BLOCKWISE, _attention, _mask)
    set_attention_implementation(config, BLOCKWISE)


def layer_formula(arguments: dict[str, Any]) -> Blockwise:
    """From the keyword arguments that a layer passes to its attention function."""
    sinks = arguments.get("s_aux")
    return Blockwise(
        scale=arguments.get("scaling"),
        window=arguments.get("sliding_window"),
        softcap=arguments.get("softcap"),
        sinks=None if sinks is None else sinks.clone(),  # ZeRO-3 releases the parameter after the forward pass
        dropout=arguments.get("dropout", 0.0),
    )


def fused_kernel(formula: Blockwise, heads: Heads) -> AttendVarlen | None:
    """A kernel that computes the formula in one call, if there is one."""
    if formula.sinks is None or formula.softcap is not None or formula.dropout:
        return None
    return sink_kernel(heads, formula.window, formula.scale, formula.sinks)


def _needs_no_mask(model: PreTrainedModel) -> bool:
    """Whether a model is a causal decoder whose layers pass their windows, as flash attention requires."""
    if not (declares_attention_interface(model) and supports_flash_attention(model)) or model.config.is_encoder_decoder:
        return False
    layers_are_causal = all(getattr(module, "is_causal", True) for module in model.modules())
    return layers_are_causal and architecture.is_causal(model.config) and not architecture.has_remote_code(model)


@cache
def _equals(eager: Callable[..., Any], has_sinks: bool, has_cap: bool) -> bool:
    """Whether `_attention` gives the output of a model's own function on random states."""
    generator = torch.Generator().manual_seed(0)
    shapes = [(1, 4, 5, 8), (1, 2, 5, 8), (1, 2, 5, 8), (4,)]
    query, key, value, sinks = (
        torch.randn(shape, generator=generator, device="cpu", dtype=torch.float32) for shape in shapes
    )
    layer = SimpleNamespace(sinks=sinks, num_key_value_groups=2, training=False)
    arguments = {"scaling": 0.7, "s_aux": sinks if has_sinks else None, "softcap": 2.0 if has_cap else None}
    try:
        expected, _ = eager(layer, query, key, value, query.new_full((1, 1, 5, 5), -torch.inf).triu(1), **arguments)
    except AttributeError, TypeError:  # it has further inputs
        return False
    return torch.allclose(layer_formula(arguments).rows(query, key, value), expected, atol=TOLERANCE)


def _mask(*args: Any, **options: Any) -> Tensor | None:
    """SDPA's boolean mask, but None also if it would hold only a sliding window."""
    mask: Tensor | None = sdpa_mask(*args, **options | {"local_size": None})
    return mask


def _attention(
    module: nn.Module, query: Tensor, key: Tensor, value: Tensor, attention_mask: Tensor | None, **arguments: Any
) -> tuple[Tensor, None]:
    """As transformers' attention functions: queries (B, H, T, D), keys and values (B, K, S, D) -> (B, T, H, D)."""
    formula = layer_formula(arguments)
    if attention_mask is not None:
        return formula.masked(query, key, value, attention_mask), None
    num_rows, _, length, _ = query.shape
    if length == 1:
        return formula.rows(query, key, value), None
    if key.shape[2] > length:  # without a mask, these are the empty columns of a static cache
        key = key[:, :, :length]
        value = value[:, :, :length]
    kernel = fused_kernel(formula, Heads.of(query, key, value))
    if kernel is None:
        return formula.rows(query, key, value), None
    spans = Spans.of([length] * num_rows, [length] * num_rows, query.device)
    query, key, value = (states.transpose(1, 2).flatten(0, 1) for states in (query, key, value))
    return kernel(query, key, value, spans).unflatten(0, (num_rows, length)), None
