"""Attention of a few new tokens per row over a paged KV cache: FlexAttention on a GPU, and one plain version.

The heads that share keys are rows of one product, so a page is read once for all of them and for all new tokens.

Shapes: n rows of Q queries; H query heads, K key/value heads, M = Q x H / K, D width of a head; W pages of a row.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import cache, cached_property, partial
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.nn.attention.flex_attention import AuxRequest, BlockMask, flex_attention

from rlhf_cli.data.token_budget import cut_by_padding
from rlhf_cli.models.layout import kernel_checks
from rlhf_cli.models.layout.blockwise import Blockwise
from rlhf_cli.models.layout.cpu_precision import prefers_fp32
from rlhf_cli.models.layout.kernel_checks import Heads
from rlhf_cli.models.layout.row_layout import NO_MASK, RowLayout
from rlhf_cli.models.layout.sinks_and_caps import layer_formula
from rlhf_cli.ops import compiler
from rlhf_cli.ops.fast_paths import fast_paths

PAGED = "rlhf_pages"  # the name of the attention function
READER = "page_reader"  # the attribute of the keys and values that a paged cache has returned
# A row's pages are dealt out to so many blocks of threads, in a batch of few and of many rows. FlexAttention's decoding
# kernel would divide them itself, but it is compiled again for each batch size, and needs a power of two for H / K.
SPLITS = (8, 2)
MANY_ROWS = 128
MIN_WIDTH = 16  # of FlexAttention's heads
TILE_BYTES = 2**14  # of the keys that a block of threads reads at a time; they must fit in its shared memory
# The plain version copies the keys of some rows at a time. On a CPU, that many bytes stay in a core's cache.
BAND_BYTES = {"cpu": 2**19, "cuda": 2**28}
BAND_PADDING = {"cpu": 128, "cuda": 2**14}  # reading so many cached tokens takes about as long as another call


def paged_attention(
    module: nn.Module, query: Tensor, key: Tensor, value: Tensor, attention_mask: Tensor | None, **arguments: Any
) -> tuple[Tensor, None]:
    """As transformers' attention functions: queries (n, H, Q, D) -> (n, Q, H, D).

    Raises:
        NotImplementedError: The model computes something else, such as keys from what it has cached.
    """
    tensors = {name for name, argument in arguments.items() if isinstance(argument, Tensor)}
    has_mask = attention_mask is not None and attention_mask.shape != NO_MASK
    is_cached = hasattr(key, READER) and hasattr(value, READER)
    if has_mask or not is_cached or tensors.difference(RowLayout.harmless_tensors):
        raise NotImplementedError("its attention has other inputs than the cached keys and values")
    attend, window = getattr(key, READER)
    formula = layer_formula(arguments)
    if formula.window != window:
        raise NotImplementedError("only its mask has its attention windows")
    return attend(query, formula), None


def slots_of(table: Tensor, positions: Tensor, page_size: int) -> Tensor:
    """The slots of tokens (n, T) in rows with the pages (n, W)."""
    return table.gather(1, positions // page_size) * page_size + positions % page_size


class PagedRows:
    """The rows of one decoding step. What their layers share is computed once.

    Args:
        table: Their pages, (n, W).
        positions: Of their queries, (n, Q). Padding, which is -1, attends like the row's first query.
    """

    def __init__(self, table: Tensor, positions: Tensor, page_size: int, num_slots: int):
        self.table = table
        self.last = positions.maximum(positions[:, :1]).clamp(min=0)
        self.page_size = page_size
        self.num_slots = num_slots
        self.splits = SPLITS[len(table) >= MANY_ROWS]
        self.num_calls = 0
        self._plans: dict[object, Any] = {}

    def attend(self, keys: Tensor, values: Tensor, query: Tensor, formula: Blockwise) -> Tensor:
        """Keys and values (slots, K, D), queries (n, H, Q, D) -> (n, Q, H, D)."""
        self.num_calls += 1
        formula = formula._replace(scale=formula.scale or query.shape[3] ** -0.5)
        kind = Heads.of(query, keys, values), self.page_size, formula._replace(window=None, sinks=None)
        if fast_paths.are_on and query.device.type == "cuda" and _is_correct(*kind, formula.sinks is not None):
            return self.by_kernel(keys, values, query, formula)
        return self.by_copies(keys, values, query, formula)

    def by_kernel(self, keys: Tensor, values: Tensor, query: Tensor, formula: Blockwise) -> Tensor:
        """It never waits for the GPU, and no shape depends on the rows' lengths."""
        num_rows, num_heads, num_queries, width = query.shape
        packed = query.reshape(num_rows, keys.shape[1], -1, width).contiguous()
        sinks = formula.sinks
        if sinks is not None:
            sinks = sinks[:, None].expand(-1, num_queries).reshape(packed.shape[1:3]).contiguous()
        group_size = num_heads // keys.shape[1]
        blocks = self._once(self._blocks, formula.window, group_size)
        constants = self.page_size, group_size, formula.scale, formula.softcap
        kernel = _compiled(Heads.of(query, keys, values), constants, self.splits, sinks is None)
        output = kernel(packed, keys, values, *blocks, self._page_starts, sinks, *constants)
        return output.view(num_rows, num_heads, num_queries, -1).transpose(1, 2)

    def by_copies(self, keys: Tensor, values: Tensor, query: Tensor, formula: Blockwise) -> Tensor:
        group_size = query.shape[1] // keys.shape[1]
        bands, *buffers = self._once(self._bands, formula.window, Heads.of(query, keys, values))
        # SDPA has no sinks and no cap, and is slow for few queries where a CPU has no instructions for the dtype.
        by_formula = formula.sinks is not None or formula.softcap is not None or prefers_fp32(query)
        packed = query.reshape(len(query), keys.shape[1], -1, query.shape[3])
        outputs = []
        for rows, slots, mask in bands:
            key, value = (
                torch.index_select(pool, 0, slots, out=buffer[: len(slots)]).unflatten(0, (len(mask), -1))
                for pool, buffer in zip((keys, values), buffers, strict=True)
            )
            states = key.transpose(1, 2), value.transpose(1, 2)
            if by_formula:
                own_mask = mask[:, :, : mask.shape[2] // group_size]
                outputs.append(formula.masked(query[rows], *states, own_mask).transpose(1, 2))
            else:
                outputs.append(F.scaled_dot_product_attention(packed[rows], *states, mask, scale=formula.scale))
        return torch.cat(outputs).reshape(*query.shape[:3], -1).transpose(1, 2)

    def _once(self, plan: Callable[..., Any], *args: Any) -> Any:
        if args not in self._plans:
            self._plans[args] = plan(*args)
        return self._plans[args]

    def _bounds(self, window: int | None, group_size: int) -> Tensor:
        """The first and the last position that each packed query sees, (n, M, 2)."""
        first = torch.zeros_like(self.last) if window is None else (self.last - (window - 1)).clamp(min=0)
        return torch.stack([first, self.last], 2).repeat(1, group_size, 1)

    def _blocks(self, window: int | None, group_size: int) -> list[Tensor]:
        """The number of pages (n, splits) and the pages (n, splits, at least 2) of each split, and the bounds."""
        bounds = self._bounds(window, group_size)
        width = self.table.shape[1]
        dealt = torch.arange((2 + width // self.splits) * self.splits, device=bounds.device).view(-1, self.splits).T
        places = bounds[:, :1, :1] // self.page_size + dealt
        counts = (places <= bounds[:, :, 1:].amax(1, keepdim=True) // self.page_size).sum(2)
        pages = self.table.gather(1, places.clamp(max=width - 1).flatten(1)).view(places.shape)
        # Inductor would read one number for both bounds if they were in one tensor.
        return [part.int().contiguous() for part in (counts, pages, *bounds.unbind(2))]

    @cached_property
    def _page_starts(self) -> Tensor:
        """The position of each page's first token. It is the same in all rows that share the page."""
        starts = torch.arange(self.table.shape[1], dtype=torch.int32, device=self.table.device) * self.page_size
        found = starts.new_zeros(self.num_slots // self.page_size)
        found.scatter_(0, self.table.flatten(), starts.repeat(len(self.table)))
        found[:1].zero_()  # the scratch page, which rows of padding read
        return found

    def _bands(self, window: int | None, heads: Heads) -> tuple[list[tuple[slice, Tensor, Tensor]], Tensor, Tensor]:
        """Runs of rows of similar length, each with its slots and its mask, and room for one run's keys and values."""
        bounds = self._bounds(window, heads.num_queries // heads.num_keys)
        first, last = bounds[:, :1, 0], bounds[:, :, 1].amax(1, keepdim=True)
        lengths = (last + 1 - first)[:, 0].cpu().numpy()
        max_tokens = BAND_BYTES[heads.device.type] // (heads.num_keys * heads.key_width * heads.dtype.itemsize)
        positions = first + torch.arange(int(lengths.max()), device=heads.device)
        slots = slots_of(self.table, positions.minimum(last), self.page_size)
        is_hidden = (positions[:, None] < bounds[..., :1]) | (positions[:, None] > bounds[..., 1:])
        mask = torch.zeros_like(is_hidden, dtype=heads.dtype).masked_fill_(is_hidden, -torch.inf)[:, None]
        bands = []
        for run in cut_by_padding(lengths, BAND_PADDING[heads.device.type]):
            size = max(1, max_tokens // int(lengths[run].max()))
            for start in range(run.start, run.stop, size):
                rows = slice(start, min(start + size, run.stop))
                longest = int(lengths[rows].max())
                bands.append((rows, slots[rows, :longest].flatten(), mask[rows, :, :, :longest]))
        shape = max(len(own) for _, own, _ in bands), heads.num_keys
        return bands, mask.new_empty(*shape, heads.key_width), mask.new_empty(*shape, heads.value_width)


@cache
def _compiled(*variant: object) -> Callable[..., Tensor]:
    """One kernel serves all windows, and any numbers of rows, queries and pages. torch treats one apart."""
    return compiler.compile_function(_flex, varying=[(0, 2), (0,), (0,), (0,), (0, 2), (0, 1), (0, 1), (0,), (1,)])


def _flex(
    query: Tensor,
    keys: Tensor,
    values: Tensor,
    counts: Tensor,
    pages: Tensor,
    first: Tensor,
    last: Tensor,
    page_starts: Tensor,
    sinks: Tensor | None,
    page_size: int,
    group_size: int,
    scale: float,
    softcap: float | None,
) -> Tensor:
    """Queries (n, K, M, D) and sinks (K, M) -> (n, K, M, D). To FlexAttention, each split of a row is a batch entry."""
    splits = counts.shape[1]

    def is_seen(split: Tensor, head: Tensor, row: Tensor, slot: Tensor) -> Tensor:
        position = page_starts[slot // page_size] + slot % page_size
        return (first[split // splits, row] <= position) & (position <= last[split // splits, row])

    def capped(score: Tensor, split: Tensor, head: Tensor, row: Tensor, slot: Tensor) -> Tensor:
        return score if softcap is None else (score / softcap).tanh() * softcap

    mask = BlockMask.from_kv_blocks(
        counts.view(-1, 1, 1),
        pages.flatten(0, 1)[:, None, None],
        BLOCK_SIZE=(1024, page_size),  # all queries are one block
        mask_mod=is_seen,
        seq_lengths=(query.shape[2], keys.shape[0]),
        compute_q_blocks=False,
    )
    tile = TILE_BYTES // (2 ** math.ceil(math.log2(keys.shape[2])) * keys.dtype.itemsize)
    options: Any = {"BACKEND": "TRITON", "num_warps": 4, "num_stages": 2}
    options |= {"BLOCK_M": 16 if group_size <= 4 else 32, "BLOCK_N": min(page_size, max(16, tile))}
    states = [query.repeat_interleave(splits, 0), keys.transpose(0, 1)[None], values.transpose(0, 1)[None]]
    states = [F.pad(part, (0, MIN_WIDTH - part.shape[3])) if part.shape[3] < MIN_WIDTH else part for part in states]
    parts, extra = flex_attention(
        states[0], states[1], states[2], capped, mask, scale, kernel_options=options, return_aux=AuxRequest(lse=True)
    )
    assert extra.lse is not None
    log_sums = extra.lse.unflatten(0, (-1, splits))
    log_total = log_sums.logsumexp(1, keepdim=True)
    if sinks is not None:
        log_total = torch.logaddexp(log_total, sinks.float())
    parts = parts[..., : values.shape[2]].unflatten(0, (-1, splits))
    return (parts * (log_sums - log_total).exp()[..., None]).sum(1).to(query.dtype)


@cache
def _is_correct(heads: Heads, page_size: int, formula: Blockwise, has_sinks: bool) -> bool:
    """Check the variants that are compiled apart: few rows, a single row, and the splits of many rows."""
    name = "torch's FlexAttention over a paged KV cache"
    few, many = SPLITS
    cases = [((5, 2, 700, 65), 2, None, few), ((700,), 1, 3, few), ((5, 300), 2, 3, many)]
    for lengths, num_queries, window, splits in cases:
        kernel = partial(_from_pages, lengths, page_size, splits, formula._replace(window=window))
        queries = [num_queries] * len(lengths)
        if not kernel_checks.passes(name, kernel, heads, queries, lengths, window, False, has_sinks, formula.softcap):
            return False
    return True


@torch.no_grad()
def _from_pages(
    lengths: tuple[int, ...], page_size: int, splits: int, formula: Blockwise, *states: Tensor, scale: float
) -> Tensor:
    """The kernel with the arguments of `kernel_checks.passes`. The pages lie in the reverse order."""
    query, key, value, *sinks = states
    ends = torch.tensor(lengths).to(query.device)[:, None]
    table = torch.arange(len(ends) * (1 + max(lengths) // page_size), 0, -1, device=query.device).view(len(ends), -1)
    places = torch.arange(max(lengths), device=query.device).expand(len(ends), -1)
    slots = slots_of(table, places, page_size)[places < ends]
    positions = ends - 1 - places[:, : len(query) // len(ends)].flip(1)
    rows = PagedRows(table, positions, page_size, (1 + table.numel()) * page_size)
    rows.splits = splits
    keys, values = (part.new_ones(rows.num_slots, *part.shape[1:]).index_copy_(0, slots, part) for part in (key, value))
    query = query.unflatten(0, (len(ends), -1)).transpose(1, 2) * (scale / (formula.scale or 1))  # the layer's scale
    formula = formula._replace(sinks=sinks[0].flatten() if sinks else None)
    return rows.by_kernel(keys, values, query, formula).flatten(0, 1)
