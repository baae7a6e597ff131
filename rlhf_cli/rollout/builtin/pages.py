"""Which pages of the KV cache belong to which row. This is the host's part: it holds no keys or values."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

SCRATCH = 0  # the page that padding is written to. Only rows of padding read it.


class Prefix(NamedTuple):
    """A hold on the pages of a row's first `length` tokens, which may outlive the row."""

    length: int
    pages: np.ndarray


class PagePool:
    """A page is free when no row and no prefix holds it. Rows share only full pages, which nobody writes.

    Attributes:
        table: The pages of each row in order, and then SCRATCH; (rows, pages of the longest possible row).
        sizes: The number of pages of each row.
        has_changed: The table, since a caller last reset this.
    """

    def __init__(self, num_pages: int, page_size: int, max_rows: int, max_length: int):
        self.page_size = page_size
        self.holders = np.zeros(1 + num_pages, np.int64)
        self.holders[SCRATCH] = 1
        self.table = np.full((max_rows, -(-max_length // page_size)), SCRATCH, np.int64)
        self.sizes = np.zeros(max_rows, np.int64)
        self.has_changed = False

    def num_free(self, lengths: np.ndarray) -> int:
        """The pages that are left if the first rows grow to these lengths; negative if they cannot."""
        return len(self.holders) - int(np.count_nonzero(self.holders) + self._missing(lengths).sum())

    def grow(self, lengths: np.ndarray) -> None:
        """Give the first rows the pages for these lengths."""
        missing = self._missing(lengths)
        if not missing.any():
            return
        rows = np.repeat(np.arange(len(lengths)), missing)
        places = self.sizes[rows] + np.arange(len(rows)) - np.searchsorted(rows, rows)
        pages = np.flatnonzero(self.holders == 0)[: len(rows)]  # the lowest, so that a CPU never touches the others
        assert len(pages) == len(rows), "the scheduler has promised more pages than there are"
        self.holders[pages] = 1
        self.table[rows, places] = pages
        self.sizes[: len(lengths)] += missing
        self.has_changed = True

    def hold(self, row: int, length: int) -> Prefix:
        pages = self.table[row, : -(-length // self.page_size)].copy()
        self.holders[pages] += 1
        return Prefix(length, pages)

    def release(self, prefix: Prefix) -> None:
        self.holders[prefix.pages] -= 1

    def share(self, row: int, prefix: Prefix) -> None:
        """Begin an empty row with the full pages of a prefix."""
        full = prefix.pages[: prefix.length // self.page_size]
        self.holders[full] += 1
        self.table[row, : len(full)] = full
        self.sizes[row] = len(full)
        self.has_changed = True

    def keep(self, order: np.ndarray) -> None:
        """As `Decoder.keep`."""
        is_gone = self.sizes > 0
        is_gone[order] = False
        for row in np.flatnonzero(is_gone):
            self.holders[self.table[row, : self.sizes[row]]] -= 1
        for by_row in (self.table, self.sizes):
            by_row[: len(order)] = by_row[order]
            by_row[len(order) :] = SCRATCH
        self.has_changed = True

    def _missing(self, lengths: np.ndarray) -> np.ndarray:
        return np.maximum(-(-lengths // self.page_size) - self.sizes[: len(lengths)], 0)
