"""Attention over one flat row of tokens in which several sequences share a prefix.

    | prefix A | suffix A1 | suffix A2 | ... | prefix B | suffix B1 | ...

Only attention mixes tokens, so every other layer computes a prefix once and sees no padding. Attention takes the row
apart again: each suffix attends to its prefix and to itself, and autograd sums the prefix's gradient over its suffixes.
Time and memory are linear in the number of suffixes. It is still one forward pass, so gradient checkpointing and
ZeRO-3 work unchanged.

`PrefixLayout.model_inputs` gives the keyword arguments that ask a model for it. They reach the attention function
through transformers' attention interface; calls without them are not affected.

Shapes: S tokens of the row, P of a prefix, n suffixes of at most T tokens; H heads, K key/value heads, D head width.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from transformers import AttentionInterface
from transformers.cache_utils import DynamicCache, DynamicLayer, DynamicSlidingWindowLayer
from transformers.modeling_utils import ALL_ATTENTION_FUNCTIONS

from rlhf_cli.models import architecture, router

# CUDA's kernel copies a mask, in each layer, if its rows are not aligned to this many elements.
MASK_ALIGNMENT = 16
# Tensor arguments of attention functions that do not depend on how the row is cut. s_aux: attention sinks, per head.
HARMLESS_TENSORS = ("position_ids", "cache_position", "s_aux")

Attention = Callable[..., tuple[Tensor, Any]]


class PrefixGroup:
    """A prefix and the suffixes that follow it in the row."""

    def __init__(self, prefix_length: int, suffix_lengths: Sequence[int], device: torch.device):
        self.prefix_length = prefix_length
        self.num_suffixes = len(suffix_lengths)
        self.longest = max(suffix_lengths)
        self.num_suffix_tokens = sum(suffix_lengths)
        self.is_ragged = min(suffix_lengths) < self.longest
        is_token = (torch.arange(self.longest) < torch.tensor(suffix_lengths)[:, None]).flatten()
        # Padding repeats the last token of its suffix. No real token attends to it, so its gradient is zero.
        self._sources = (is_token.cumsum(0) - 1).to(device, non_blocking=True)
        self._places = is_token.nonzero()[:, 0].to(device, non_blocking=True)
        self._masks: dict[tuple[int, torch.dtype], Tensor] = {}

    def pad(self, suffixes: Tensor) -> Tensor:
        """(suffix tokens, ...) -> (n, T, ...), padded on the right."""
        if self.is_ragged:
            suffixes = suffixes.index_select(0, self._sources)
        return suffixes.unflatten(0, (self.num_suffixes, self.longest))

    def unpad(self, rows: Tensor) -> Tensor:
        """The inverse of `pad`."""
        suffixes = rows.flatten(0, 1)
        return suffixes.index_select(0, self._places) if self.is_ragged else suffixes

    def join(self, prefix: Tensor, suffixes: Tensor) -> Tensor:
        """Prefix (P, heads, D) and suffixes (tokens, heads, D) -> complete sequences (n, heads, P + T, D)."""
        copies = prefix.expand(self.num_suffixes, -1, -1, -1)
        return torch.cat([copies, self.pad(suffixes)], dim=1).transpose(1, 2)

    def causal_mask(self, repeats: int, like: Tensor) -> Tensor:
        """(T x repeats, P + T) additive mask of the suffix's queries, each repeated. All layers use the same tensor."""
        if (repeats, like.dtype) not in self._masks:
            width = self.prefix_length + self.longest
            keys = torch.arange(width + -width % MASK_ALIGNMENT, device=like.device)
            queries = self.prefix_length + torch.arange(self.longest * repeats, device=like.device) // repeats
            mask = like.new_zeros(len(queries), len(keys)).masked_fill_(keys > queries[:, None], float("-inf"))
            self._masks[repeats, like.dtype] = mask[:, :width]
        return self._masks[repeats, like.dtype]


class PrefixLayout:
    """The groups of a row, in order.

    Attributes:
        num_calls: How often an attention layer has used the layout.
        ignored: Arguments that attention layers passed and that the layout cannot honor.
    """

    def __init__(self, groups: Sequence[PrefixGroup]):
        self.groups = groups
        self.num_calls = 0
        self.ignored: set[str] = set()

    def model_inputs(self, input_ids: Tensor) -> dict[str, Any]:
        """Keyword arguments for the forward pass over `input_ids` (1, S), in addition to `position_ids`."""
        # Without a padding mask, transformers would build a dense (S, S) mask from the restarting positions.
        return {"attention_mask": torch.ones_like(input_ids), "prefix_layout": self}


def why_no_layout(model: nn.Module) -> str | None:
    """Why tokens meet elsewhere than in an attention function that we can wrap; None if the config shows no reason."""
    config = architecture.text_config(model)
    kernel = config._attn_implementation
    if not getattr(architecture.plain_model(model), "_supports_attention_backend", False):
        return "does not use transformers' attention interface"
    if kernel != "sdpa" and not (_is_flash(kernel) and kernel in ALL_ATTENTION_FUNCTIONS):
        return f"uses {kernel} attention"
    if any(
        type(layer) not in (DynamicLayer, DynamicSlidingWindowLayer) for layer in DynamicCache(config=config).layers
    ):
        return "has recurrent, convolutional or sparse attention layers"
    if getattr(config, "attn_temperature_tuning", False):  # starts too far into the row for a probe to see it
        return "scales queries by their index in the row"
    return None


def why_unsupported(model: nn.Module) -> str | None:
    """Why a model's architecture rules out shared prefixes. None is necessary but not sufficient: probe it as well."""
    if (reason := why_no_layout(model)) is not None:
        return reason
    if router.has_router_loss(model):
        return "has a router loss, which is computed per sequence"
    for layer in DynamicCache(config=architecture.text_config(model)).layers:
        if layer.is_sliding and layer.sliding_window < architecture.context_length(model):
            return "uses sliding-window attention"
    return None


def enable_shared_prefixes(model: nn.Module) -> None:
    """Make the attention function that the model uses accept a `prefix_layout`."""
    kernel = architecture.text_config(model)._attn_implementation
    attention = ALL_ATTENTION_FUNCTIONS[kernel]
    if getattr(attention, "func", None) is not _attention:
        AttentionInterface.register(kernel, partial(_attention, attention, _is_flash(kernel)))


def _is_flash(kernel: str | None) -> bool:
    return "flash" in (kernel or "")


def _attention(
    attention: Attention,
    is_flash: bool,
    module: nn.Module,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attention_mask: Tensor | None,
    *args: Any,
    prefix_layout: PrefixLayout | None = None,
    **kwargs: Any,
) -> tuple[Tensor, Any]:
    """As transformers' attention functions: query (1, H, S, D), key and value (1, K, S, D) -> (1, S, H, D)."""
    if prefix_layout is None:
        return attention(module, query, key, value, attention_mask, *args, **kwargs)
    tensors = {name for name, argument in kwargs.items() if isinstance(argument, Tensor)}
    prefix_layout.num_calls += 1
    prefix_layout.ignored |= tensors.difference(HARMLESS_TENSORS)
    if attention_mask is not None:
        prefix_layout.ignored.add("attention_mask")
    if kwargs.get("dropout"):
        prefix_layout.ignored.add("dropout")
    # Flash attention would read document boundaries from the positions.
    options = {name: argument for name, argument in kwargs.items() if name not in tensors or name == "s_aux"}

    def attend(query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        return attention(module, query, key, value, None, *args, **options)[0]

    sizes = [size for group in prefix_layout.groups for size in (group.prefix_length, group.num_suffix_tokens)]
    parts = [states.squeeze(0).transpose(0, 1).split(sizes) for states in (query, key, value)]
    outputs: list[Tensor] = []
    for number, group in enumerate(prefix_layout.groups):
        prefixes = [states[2 * number] for states in parts]
        suffixes = [states[2 * number + 1] for states in parts]
        keys = group.join(prefixes[1], suffixes[1])
        values = group.join(prefixes[2], suffixes[2])
        if group.num_suffixes == 1 or group.prefix_length <= group.longest:
            # Repeating the queries of a short prefix costs less than a mask, which keeps kernels from skipping blocks.
            rows = attend(group.join(prefixes[0], suffixes[0]), keys, values)
            outputs += [rows[0, : group.prefix_length], group.unpad(rows[:, group.prefix_length :])]
            continue
        outputs.append(attend(*(states.transpose(0, 1)[None] for states in prefixes)).squeeze(0))
        queries = group.pad(suffixes[0])
        if is_flash:  # aligns its causal mask with the last key
            rows = attend(queries.transpose(1, 2), keys, values)
        else:
            rows = _attend_to_prefix(group, queries, keys, values, kwargs.get("scaling"))
        outputs.append(group.unpad(rows))
    return torch.cat(outputs)[None], None


def _attend_to_prefix(group: PrefixGroup, queries: Tensor, keys: Tensor, values: Tensor, scale: float | None) -> Tensor:
    """Causal attention of queries (n, T, H, D) over keys and values (n, K, P + T, D) -> (n, T, H, D).

    Heads that share keys become further queries of one head: with a mask, CUDA's kernel has no grouped-query mode, and
    repeated keys would stay in memory until the backward pass.
    """
    num_kv_heads = keys.shape[1]
    repeats = queries.shape[2] // num_kv_heads
    folded = queries.unflatten(2, (num_kv_heads, repeats)).transpose(1, 2).flatten(2, 3)
    output = F.scaled_dot_product_attention(
        folded, keys, values, attn_mask=group.causal_mask(repeats, queries), is_causal=False, scale=scale
    )
    return output.unflatten(2, (group.longest, repeats)).transpose(1, 2).flatten(2, 3)
