"""A KV cache that is allocated once and changed in place.

Shapes: n running rows of at most R, K key/value heads, C columns, P tokens of a prompt, D width of a head.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
from torch import Tensor
from transformers.cache_utils import DynamicLayer


class Prefix(NamedTuple):
    """A copy of the cache for the first `length` tokens of a row: keys and values (K, P, D) of each layer in turn."""

    length: int
    tensors: list[Tensor]


class NewRow(NamedTuple):
    """A row that is being filled from line `line` of a forward pass. The first `num_cached` of its tokens are there."""

    row: int
    line: int
    length: int
    num_cached: int


class Window:
    """The part of an in-place cache that is in use, shared by its layers: rows 0..num_rows-1, columns first..end-1.

    new_rows: while the model reads prompts, the rows to be filled; else None.
    fixed: during a step of GraphDecoder, how many rows and columns it reads instead, and the new column (1,) int64.
    capacity: the tokens that are allocated, at least max_rows * num_columns.
    has_states: some layers are recurrent (states.py), so prompts are padded on the left.
    state_rows: the rows that are allocated for their states, at least max_rows.
    is_trial: a step leaves those states as they are.
    """

    def __init__(self, num_rows: int, num_columns: int, has_states: bool = False):
        self.has_states = has_states
        self.state_rows = num_rows
        self.is_trial = False
        self.max_rows, self.num_columns = num_rows, num_columns
        self.capacity = num_rows * num_columns
        self.num_rows = self.first = self.end = 0
        self.new_rows: list[NewRow] | None = None
        self.fixed: tuple[int, int, Tensor] | None = None

    @property
    def past_width(self) -> int:
        """While the model reads prompts: the cached tokens of the new row that has most."""
        return max(row.num_cached for row in self.new_rows or ())

    @property
    def past_columns(self) -> int:
        """Columns that attention sees beside the new ones."""
        if self.fixed is not None:
            _, columns, _ = self.fixed
            return columns - 1
        return self.end - self.first if self.new_rows is None else self.past_width


class InPlaceLayer(DynamicLayer):
    """One layer's keys and values (R, K, C, D), allocated when their shape is first seen."""

    def __init__(self, window: Window):
        super().__init__()
        self.window = window

    def lazy_initialization(self, key_states: Tensor, value_states: Tensor) -> None:
        """Room for all rows; zeros, because what is masked is still multiplied, and NaN would get through."""
        self.dtype, self.device = key_states.dtype, key_states.device
        self.keys = self._allocate(key_states)
        self.values = self._allocate(value_states)
        self.is_initialized = True

    def reshape(self, used: slice) -> None:
        """Take the window's new shape in the same memory. The columns `used` of the running rows become the first."""
        if self.is_initialized:
            self.keys = self._rearrange(self.keys, used)
            self.values = self._rearrange(self.values, used)

    def widen(self) -> None:
        """Take the window's greater number of columns in new memory."""
        if self.is_initialized:
            self.keys = self._widened(self.keys)
            self.values = self._widened(self.values)

    def update(self, key_states: Tensor, value_states: Tensor, *args: Any, **kwargs: Any) -> tuple[Tensor, Tensor]:
        """Take in (prompts, K, P, D) with padding, or a new column (n, K, 1, D); returns what attention may see."""
        if not self.is_initialized:
            self.lazy_initialization(key_states, value_states)
        window = self.window
        first, end = window.first, window.end
        if window.new_rows is not None:
            return self._fill(self.keys, key_states), self._fill(self.values, value_states)
        if window.fixed is not None:
            rows, columns, new = window.fixed
            self.keys[:rows].index_copy_(2, new, key_states)
            self.values[:rows].index_copy_(2, new, value_states)
            return self.keys[:rows, :, :columns], self.values[:rows, :, :columns]
        self.keys[: window.num_rows, :, end] = key_states[:, :, 0]
        self.values[: window.num_rows, :, end] = value_states[:, :, 0]
        return self.keys[: window.num_rows, :, first : end + 1], self.values[: window.num_rows, :, first : end + 1]

    def get_seq_length(self) -> int:
        return self.window.past_columns

    def _allocate(self, states: Tensor) -> Tensor:
        return self._view(states.new_zeros(1, states.shape[1], self.window.capacity, states.shape[3]))

    def _widened(self, buffer: Tensor) -> Tensor:
        wider = self._allocate(buffer)
        wider[:, :, : buffer.shape[2]] = buffer
        return wider

    def _view(self, buffer: Tensor) -> Tensor:
        """View the start of a buffer's storage as a contiguous (R, K, C, D) of the window's shape."""
        _, heads, _, width = buffer.shape
        columns = self.window.num_columns
        strides = (heads * columns * width, columns * width, width, 1)
        return buffer.as_strided((self.window.max_rows, heads, columns, width), strides)

    def _rearrange(self, buffer: Tensor, used: slice) -> Tensor:
        states = buffer[: self.window.num_rows, :, used].clone()
        view = self._view(buffer)
        view[: len(states), :, : states.shape[2]] = states
        return view

    def _fill(self, buffer: Tensor, states: Tensor) -> Tensor:
        """Store the states of the new rows. Returns them behind the rows' cached tokens, padded on the left."""
        end = self.window.end
        width = self.window.past_width
        past = states.new_zeros(len(states), states.shape[1], width, states.shape[3])
        for row, line, length, num_cached in self.window.new_rows or ():
            first_new = end - length + num_cached
            own = slice(-length, None) if self.window.has_states else slice(length - num_cached)
            buffer[row, :, first_new:end] = states[line, :, own]
            if num_cached:
                past[line, :, width - num_cached :] = buffer[row, :, end - length : first_new]
        return torch.cat([past, states], 2) if width else states
