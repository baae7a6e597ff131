"""The shapes that one KV cache can take: many short rows, or fewer long ones.

Every row of the cache is as wide as the longest one, so that row's length decides how many fit.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

# CUDA's kernel copies a mask, in each layer, whose width is not a multiple of this.
MASK_ALIGNMENT = 16
# Each shape has this fraction of the rows of the one before. A change of shape copies the cache and needs new graphs.
ROW_RATIO = 0.8


class Shape(NamedTuple):
    """A layout of the cache: at most so many rows, of so many tokens."""

    rows: int
    columns: int

    def holds(self, length: int) -> bool:
        """Whether a row of `length` tokens has enough free columns behind it."""
        return self.columns >= _with_margin(length)


def shapes_within(num_tokens: int, max_rows: int, max_length: int) -> list[Shape]:
    """Return shapes of at most `num_tokens`, with ever fewer rows. The last one holds `max_length`; [] if none can."""
    widest = -(-_with_margin(max_length) // MASK_ALIGNMENT) * MASK_ALIGNMENT
    fewest = min(max_rows, num_tokens // widest)
    if fewest < 1:
        return []
    shapes = []
    rows = max_rows
    while rows > fewest:
        shapes.append(Shape(rows, num_tokens // rows // MASK_ALIGNMENT * MASK_ALIGNMENT))
        rows = int(rows * ROW_RATIO)
    return [*shapes, Shape(fewest, widest)]


def rows_for(shapes: Sequence[Shape], length: int) -> int:
    """Return how many rows fit if the longest has `length` tokens."""
    return next((shape for shape in shapes if shape.holds(length)), shapes[-1]).rows


def widest_for(shapes: Sequence[Shape], num_rows: int) -> Shape:
    """Return the shape in which so many rows can grow for longest."""
    return next(shape for shape in reversed(shapes) if shape.rows >= num_rows)


def _with_margin(length: int) -> int:
    """The margin covers the steps of a round, and makes it rare that all rows must move back to the first column."""
    return length + max(length // 16, 8)
