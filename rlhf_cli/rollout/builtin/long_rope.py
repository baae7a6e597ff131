"""Decoders for LongRoPE, whose rows get the logits of transformers' `generate` for each row alone.

A row's KV cache has the long frequencies exactly if it holds more tokens than the original context length. A row that
grows beyond that length is therefore read again, once. Shapes: n running rows of at most R.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from rlhf_cli.data.images import Images
from rlhf_cli.models import long_rope
from rlhf_cli.rollout.builtin.cache import NewRow, Prefix
from rlhf_cli.rollout.builtin.decoder import Decoder, GraphDecoder, InPlaceDecoder, Prefill
from rlhf_cli.rollout.builtin.images import PromptImages


def with_long_rope(decoder: Decoder) -> Decoder:
    """Replace a new decoder if its model has LongRoPE."""
    if not isinstance(decoder, InPlaceDecoder) or (limit := long_rope.switch_length(decoder.model)) is None:
        return decoder
    kind = LongRopeGraphDecoder if isinstance(decoder, GraphDecoder) else LongRopeDecoder
    return kind(decoder.model, decoder.window.max_rows, decoder.window.num_columns, limit)


class LongRopeDecoder(InPlaceDecoder):
    """Keeps the first `limit` tokens and the images of each row, to read them again."""

    def __init__(self, model: Any, num_rows: int, num_columns: int, limit: int):
        super().__init__(model, num_rows, num_columns)
        self._limit = limit
        # All later tokens go to the last column.
        self._history = torch.zeros(num_rows, limit + 1, dtype=torch.int64, device=self.device)
        self._images: list[Images] = []

    def prefill(
        self, prompts: Sequence[np.ndarray], prefixes: Sequence[Prefix | None] = (), images: Sequence[Images] = ()
    ) -> Prefill:
        for row, prompt in enumerate(prompts, self.window.num_rows):
            first = torch.tensor(prompt[: self._limit], dtype=torch.int64)
            self._history[row, : len(first)] = first.to(self.device)
        self._images += images or [()] * len(prompts)
        usable = [
            None if prefix is None or prefix.length <= self._limit < len(prompt) - 1 else prefix
            for prompt, prefix in zip(prompts, prefixes, strict=False)
        ]
        return super().prefill(prompts, usable, images)

    def copy_prefix(self, row: int, length: int) -> Prefix | None:
        if length <= self._limit < self.window.end - self.starts[row]:
            return None
        return super().copy_prefix(row, length)

    def step(self, tokens: Tensor) -> Tensor:
        columns = (self.window.end - self._device_starts).clamp(max=self._limit)
        self._history.scatter_(1, columns[:, None], tokens[:, None])
        for row in np.flatnonzero(self.window.end - self.starts == self._limit).tolist():
            self._read_again(row)
        with long_rope.by_length(self.model, None):
            return super().step(tokens)

    def keep(self, order: np.ndarray) -> None:
        self._history[: len(order)] = self._history[torch.from_numpy(order).to(self.device)]
        self._images = [self._images[row] for row in order.tolist()]
        super().keep(order)

    def _read(self, lines: Sequence[np.ndarray], cached: np.ndarray, seen: PromptImages, chunk: list[int]) -> None:
        lengths = cached + [len(line) for line in lines]
        with long_rope.by_length(self.model, torch.from_numpy(lengths[:, None]).to(self.device)):
            super()._read(lines, cached, seen, chunk)

    def _read_again(self, row: int) -> None:
        context = self._history[row].cpu().numpy()
        seen = PromptImages(self.model, [context], [self._images[row]])
        self.window.new_rows = [NewRow(row, 0, self._limit, 0)]
        with long_rope.by_length(self.model, self._history.new_full((1, 1), len(context))):
            super()._read([context[:-1]], np.zeros(1, np.int64), seen, [0])
        self.window.new_rows = None


class LongRopeGraphDecoder(LongRopeDecoder, GraphDecoder):
    """The choice of frequencies is part of each graph."""
