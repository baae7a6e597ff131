"""A KV cache that is allocated once and changed in place.

Shapes: n running rows of at most R, K key/value heads, C columns, P tokens of a prompt, D width of a head.
"""

from __future__ import annotations

from typing import Any

from torch import Tensor
from transformers.cache_utils import DynamicLayer


class Window:
    """The part of an in-place cache that is in use, shared by its layers: rows 0..num_rows-1, columns first..end-1.

    new_rows: while the model reads prompts, (row, prompt in the batch, its length) of each row to be filled; else None.
    fixed: during a step of GraphDecoder, how many rows and columns it reads instead, and the new column (1,) int64.
    """

    def __init__(self, num_rows: int, num_columns: int):
        self.max_rows, self.num_columns = num_rows, num_columns
        self.num_rows = self.first = self.end = 0
        self.new_rows: list[tuple[int, int, int]] | None = None
        self.fixed: tuple[int, int, Tensor] | None = None


class InPlaceLayer(DynamicLayer):
    """One layer's keys and values (R, K, C, D), allocated when their shape is first seen."""

    def __init__(self, window: Window):
        super().__init__()
        self.window = window

    def lazy_initialization(self, key_states: Tensor, value_states: Tensor) -> None:
        """Room for all rows; zeros, because what is masked is still multiplied, and NaN would get through."""
        size = self.window.max_rows, key_states.shape[1], self.window.num_columns
        self.dtype, self.device = key_states.dtype, key_states.device
        self.keys = key_states.new_zeros(*size, key_states.shape[3])
        self.values = value_states.new_zeros(*size, value_states.shape[3])
        self.is_initialized = True

    def update(self, key_states: Tensor, value_states: Tensor, *args: Any, **kwargs: Any) -> tuple[Tensor, Tensor]:
        """Take in (prompts, K, P, D), padded behind, or a new column (n, K, 1, D); returns what attention may see."""
        if not self.is_initialized:
            self.lazy_initialization(key_states, value_states)
        window = self.window
        first, end = window.first, window.end
        if window.new_rows is not None:
            for row, prompt, length in window.new_rows:
                self.keys[row, :, end - length : end] = key_states[prompt, :, :length]
                self.values[row, :, end - length : end] = value_states[prompt, :, :length]
            return key_states, value_states
        if window.fixed is not None:
            rows, columns, new = window.fixed
            self.keys[:rows].index_copy_(2, new, key_states)
            self.values[:rows].index_copy_(2, new, value_states)
            return self.keys[:rows, :, :columns], self.values[:rows, :, :columns]
        self.keys[: window.num_rows, :, end] = key_states[:, :, 0]
        self.values[: window.num_rows, :, end] = value_states[:, :, 0]
        return self.keys[: window.num_rows, :, first : end + 1], self.values[: window.num_rows, :, first : end + 1]

    def get_seq_length(self) -> int:
        """Columns that attention sees beside the new ones."""
        window = self.window
        if window.fixed is not None:
            _, columns, _ = window.fixed
            return columns - 1
        return 0 if window.new_rows is not None else window.end - window.first
