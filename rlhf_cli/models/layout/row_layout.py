"""Let a forward pass say which tokens of its rows attend to each other, in place of an attention mask.

Only attention mixes tokens, so every other layer can work on rows in any arrangement. A `RowLayout` takes them apart
for attention: documents.py, shared_prefix.py and sequence_shard.py have one each. It reaches the attention function as
a keyword argument of the model, so calls without one are not affected, and a block that is recomputed in the backward
pass gets it again. models/layout/probes.py checks that a model honors it.

Shapes: B rows, T tokens; H query heads, K key/value heads, D head width.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from transformers import PreTrainedModel
from transformers.cache_utils import DynamicCache
from transformers.modeling_utils import ALL_ATTENTION_FUNCTIONS

from rlhf_cli.models import architecture
from rlhf_cli.models.internals.of_transformers import attention_implementation, wrap_attention
from rlhf_cli.models.layout.causal_attention import causal_attention
from rlhf_cli.models.layout.cpu_precision import prefers_fp32
from rlhf_cli.models.layout.kernel_checks import Heads, fast_kernels
from rlhf_cli.models.layout.long_rows import long_row_kernel
from rlhf_cli.models.layout.recurrent import ATTENTION_LAYERS, cache_layers, uses_attention_interface, why_no_borders
from rlhf_cli.models.layout.sinks_and_caps import BLOCKWISE, fused_kernel, layer_formula
from rlhf_cli.models.layout.varlen import AttendVarlen, varlen_kernel

LAYOUT = "row_layout"
NO_MASK = (1, 1, 1, 1)  # the shape of a placeholder: transformers builds no mask if it gets one of four dimensions

# Causal attention of queries (B, H, T, D) over keys and values (B, K, at least T, D) -> (B, T, H, D)
Attend = Callable[[Tensor, Tensor, Tensor], Tensor]


class Kernels(NamedTuple):
    """The ways to compute the attention of one layer.

    Attributes:
        rows: Always applies.
        varlen: Takes any number of sequences in one call.
        long: As `rows`, and faster, for long sequences with as many queries as keys.
    """

    rows: Attend
    varlen: AttendVarlen | None = None
    long: Attend | None = None


class RowLayout(ABC):
    """The arrangement of the tokens in one forward pass.

    Attributes:
        num_calls: How often an attention layer has used the layout.
        windows: The sliding windows that they asked for.
        ignored: Arguments that they passed and that the layout cannot honor.
        extra_tokens: So many more tokens would take as much memory as the layout's copies.
    """

    # Tensor arguments of attention functions that the layout does not affect. s_aux: attention sinks, per head.
    harmless_tensors: tuple[str, ...] = ("position_ids", "cache_position", "s_aux")

    def __init__(self) -> None:
        self.num_calls = 0
        self.windows: set[int] = set()
        self.ignored: set[str] = set()
        self.extra_tokens = 0

    @abstractmethod
    def attend(self, kernels: Kernels, query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        """The attention of the whole forward pass, with the shapes of `Attend`."""

    def model_inputs(self, device: torch.device) -> dict[str, Any]:
        """Keyword arguments for the forward pass, in addition to `input_ids` and `position_ids`."""
        return {"attention_mask": torch.ones(NO_MASK, dtype=torch.bool, device=device), LAYOUT: self}


def why_no_layout(model: nn.Module, with_borders: bool = False) -> str | None:
    """Why a model's architecture rules out layouts. None is necessary but not sufficient: probe it as well.

    Args:
        with_borders: The layout keeps each document in one piece, so recurrent layers only have to restart at it.
    """
    kernel = attention_implementation(architecture.text_config(model))
    if (reason := why_not_probed(model)) is not None:
        return reason
    if not with_borders and not ATTENTION_LAYERS.issuperset(cache_layers(architecture.text_config(model))):
        return "has recurrent, convolutional or sparse attention layers"
    if not uses_attention_interface(model):
        return "does not use transformers' attention interface"
    if kernel not in ("sdpa", BLOCKWISE) and not (_is_flash(kernel) and kernel in ALL_ATTENTION_FUNCTIONS):
        return f"uses {kernel} attention"
    if kernel == "sdpa" and architecture.caps_attention(model):
        return "passes softcap to its attention"
    return None


def why_not_probed(model: nn.Module) -> str | None:
    """Why a probe on a short row could not show that a model keeps the sequences of a row apart."""
    config = architecture.text_config(model)
    if architecture.has_remote_code(model):
        return "uses remote code"  # which may fail on arguments that it does not know
    if (reason := why_no_borders(model)) is not None:
        return reason
    # These two start too far into the row for a probe to see them.
    if getattr(config, "attn_temperature_tuning", False):
        return "scales queries by their index in the row"
    if getattr(config, "attention_chunk_size", None):
        return "uses chunked attention"
    if not isinstance(architecture.decoder(model), PreTrainedModel):
        return "has no decoder whose hidden states can be probed"
    return None


def sliding_windows(model: nn.Module) -> set[int]:
    """The windows that a model's config gives its layers."""
    layers = DynamicCache(config=architecture.text_config(model)).layers
    return {layer.sliding_window for layer in layers if getattr(layer, "is_sliding", False)}


def enable_layouts(model: nn.Module) -> None:
    """Make the attention function that the model uses accept a layout."""
    kernel = attention_implementation(architecture.text_config(model))
    assert kernel is not None
    wrap_attention(kernel, _attention)


def _is_flash(kernel: str | None) -> bool:
    return "flash" in (kernel or "")


def _attention(
    attention: Callable[..., tuple[Tensor, Any]],
    kernel: str,
    module: nn.Module,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attention_mask: Tensor | None,
    *args: Any,
    **kwargs: Any,
) -> tuple[Tensor, Any]:
    """Has the signature of transformers' attention functions after its first two arguments."""
    if fast_kernels.are_allowed and prefers_fp32(query, (attention_mask, *args, *kwargs.values())):
        widened = (query.float(), key.float(), value.float())
        output, weights = _attention(attention, kernel, module, *widened, attention_mask, *args, **kwargs)
        return output.to(query.dtype), weights
    layout: RowLayout | None = kwargs.pop(LAYOUT, None)
    if layout is None:
        return attention(module, query, key, value, attention_mask, *args, **kwargs)
    tensors = {name for name, argument in kwargs.items() if isinstance(argument, Tensor)}
    window = kwargs.get("sliding_window")
    layout.num_calls += 1
    layout.ignored |= tensors.difference(layout.harmless_tensors)
    if window is not None:
        layout.windows.add(window)
    if attention_mask is not None and attention_mask.shape != NO_MASK:
        layout.ignored.add("attention_mask")
    if kernel == BLOCKWISE:
        return layout.attend(_blockwise_kernels(Heads.of(query, key, value), kwargs), query, key, value), None
    if not _is_flash(kernel):
        layout.ignored |= {name for name in ("softcap", "s_aux") if kwargs.get(name) is not None}
        kernels = _torch_kernels(Heads.of(query, key, value), window, kwargs.get("scaling"), kwargs.get("dropout", 0.0))
        return layout.attend(kernels, query, key, value), None
    # Flash attention would read document boundaries from the positions. It aligns its causal mask with the last key.
    options = {name: argument for name, argument in kwargs.items() if name not in tensors}
    if "s_aux" in tensors and "s_aux" in layout.harmless_tensors:
        options["s_aux"] = kwargs["s_aux"]

    def attend_by_flash(query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        return attention(module, query, key, value, None, *args, **options)[0]

    return layout.attend(Kernels(attend_by_flash), query, key, value), None


def _torch_kernels(heads: Heads, window: int | None, scale: float | None, dropout: float) -> Kernels:
    rows = partial(causal_attention, window=window, scale=scale, dropout_p=dropout)
    if dropout:
        return Kernels(rows)
    return Kernels(rows, varlen_kernel(heads, window, scale), None if window else long_row_kernel(heads, scale))


def _blockwise_kernels(heads: Heads, arguments: dict[str, Any]) -> Kernels:
    formula = layer_formula(arguments)
    return Kernels(formula.rows, fused_kernel(formula, heads) or formula.varlen)
