"""A KV cache in pages, as transformers' models see it.

A slot is a token's place in the pool: its page times the page size, plus its place in the page.

Shapes: n rows of T new tokens; W pages of the longest possible row; K key/value heads, D width of a head.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor
from transformers.cache_utils import DynamicLayer

from rlhf_cli.rollout.builtin.attention import READER, PagedRows, slots_of
from rlhf_cli.rollout.builtin.pages import SCRATCH


def to_device(array: np.ndarray, device: torch.device) -> Tensor:
    """Copy an array without waiting for the GPU's queued work."""
    tensor = torch.from_numpy(array)
    return tensor if device.type == "cpu" else tensor.pin_memory().to(device, non_blocking=True)


def copy_rows(tensors: Sequence[Tensor], targets: np.ndarray, sources: np.ndarray) -> None:
    """Within each tensor. A row that is its own source stays."""
    if (is_moved := targets != sources).any() and tensors:
        to, of = to_device(np.stack([targets[is_moved], sources[is_moved]]), tensors[0].device)
        for tensor in tensors:
            tensor.index_copy_(0, to, tensor.index_select(0, of))


class CurrentPass:
    """What the layers of a cache need to know about the running forward pass.

    Attributes:
        new_rows: During a prefill, the rows that its lines become; otherwise None.
        slots: Of the new tokens, (n x T,).
        paged: Set if attention reads the pages in place.
        seen: Otherwise the slots that the layers gather for it, (n, width + T); None if nothing is cached.
    """

    def __init__(self, max_rows: int, num_slots: int, page_size: int):
        self.max_rows = max_rows
        self.num_slots = num_slots
        self.page_size = page_size
        self.num_rows = self.width = 0
        self.slots = torch.zeros(0)
        self.new_rows: Tensor | None = None
        self.paged: PagedRows | None = None
        self.seen: Tensor | None = None

    def begin(self, table: Tensor, positions: Tensor, new_rows: Tensor | None = None) -> None:
        """table (n, W): the rows' pages. positions (n, T): of the new tokens, -1 for padding."""
        self.num_rows = len(positions)
        self.new_rows = new_rows
        self.slots = slots_of(table, positions.clamp(min=0), self.page_size).where(positions >= 0, SCRATCH).flatten()
        self.paged = self.seen = None
        self.width = 0

    def gather_past(self, table: Tensor, positions: Tensor, width: int) -> Tensor:
        """Make the layers return the cached tokens too, padded on the left to `width`. Returns the attention mask.

        All rows then end at one column, so whatever a model derives from columns (windows, ALiBi) is right for each.
        """
        past = positions[:, :1] + torch.arange(-width, 0, device=positions.device)
        self.seen = slots_of(table, torch.cat([past, positions], 1).clamp(min=0), self.page_size)
        self.width = width
        return torch.cat([past >= 0, torch.ones_like(positions, dtype=torch.bool)], 1).long()


class PagedLayer(DynamicLayer):
    """One layer's keys and values (slots, K, D), allocated when their shape is first seen."""

    def __init__(self, current: CurrentPass, window: int | None):
        super().__init__()
        self.current = current
        self.window = window

    def lazy_initialization(self, key_states: Tensor, value_states: Tensor) -> None:
        self.dtype, self.device = key_states.dtype, key_states.device
        self.keys = self._allocate(key_states)
        self.values = self._allocate(value_states)
        self.is_initialized = True

    def update(self, key_states: Tensor, value_states: Tensor, *args: Any, **kwargs: Any) -> tuple[Tensor, Tensor]:
        """Store the new tokens' states (n, K, T, D), and return what the model passes to its attention."""
        if not self.is_initialized:
            self.lazy_initialization(key_states, value_states)
        current = self.current
        self.keys.index_copy_(0, current.slots, key_states.transpose(1, 2).flatten(0, 1))
        self.values.index_copy_(0, current.slots, value_states.transpose(1, 2).flatten(0, 1).nan_to_num())
        if current.seen is not None:
            return self.keys[current.seen].transpose(1, 2), self.values[current.seen].transpose(1, 2)
        if current.paged is not None:
            setattr(key_states, READER, (partial(current.paged.attend, self.keys, self.values), self.window))
            setattr(value_states, READER, None)
        return key_states, value_states

    def get_seq_length(self) -> int:
        return self.current.width

    def _allocate(self, states: Tensor) -> Tensor:
        """A GPU's kernel multiplies a page's unused values by zero, so all must stay finite. A CPU never reads them."""
        pool = states.new_empty(self.current.num_slots, states.shape[1], states.shape[3])
        return pool if pool.device.type == "cpu" else pool.zero_()
