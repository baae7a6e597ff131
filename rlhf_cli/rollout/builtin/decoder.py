"""Decoders: a batch of growing texts inside a model, and the logits of its next tokens.

Shapes: n rows of at most R, Q new tokens of each in a step, V vocabulary, P tokens of a prompt.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from transformers import PretrainedConfig
from transformers.cache_utils import Cache, DynamicCache

from rlhf_cli.data.images import Images
from rlhf_cli.errors import ModelError
from rlhf_cli.models import architecture, long_rope
from rlhf_cli.models.layout import recurrent
from rlhf_cli.models.layout.row_layout import NO_MASK
from rlhf_cli.models.memory import estimate as memory
from rlhf_cli.ops.fast_paths import fast_paths
from rlhf_cli.rollout.builtin.attention import PagedRows
from rlhf_cli.rollout.builtin.cache import CurrentPass, PagedLayer, copy_rows, to_device
from rlhf_cli.rollout.builtin.chunks import prefill_chunks
from rlhf_cli.rollout.builtin.images import PromptImages
from rlhf_cli.rollout.builtin.kernels import using_paged_attention
from rlhf_cli.rollout.builtin.pages import PagePool, Prefix
from rlhf_cli.rollout.builtin.probes import keeps_states, reads_pages
from rlhf_cli.rollout.builtin.states import StateLayer, paged_layers

# Tokens of prompts, padding included, that are read in one forward pass, by device. A GPU wants much at a time (at
# hidden 4096 in bf16 the widest activation of a Llama MLP then takes 0.4 GB). A CPU is busy with little, and reading
# prompts of similar length apart saves padding (measured: 4 prompts of 64 cost as much each as 32).
PREFILL_TOKENS = {"cpu": 512, "cuda": 16384}


class Prefill(NamedTuple):
    """The forward passes that reading some prompts took, and the tokens of each prompt that needed none."""

    num_passes: int
    num_cached: list[int]


class Decoder:
    """What the engine asks of a model. The defaults are for one without pages.

    Attributes:
        can_refill: Prompts may join while other rows are running.
        takes_prefixes: A prompt may continue from a `Prefix`.
        reads_pages: A step has fixed shapes, never waits for the GPU, and may have further rows of padding.
    """

    model: Any
    device: torch.device
    can_refill: bool = False
    takes_prefixes: bool = False
    reads_pages: bool = False
    page_size: int = 1

    def prefill(
        self, prompts: Sequence[np.ndarray], prefixes: Sequence[Prefix | None] = (), images: Sequence[Images] = ()
    ) -> Prefill:
        """Read prompts (P,), all but the last token of each: new rows behind the running ones, in this order.

        Args:
            prefixes: For each prompt, its cached beginning if any, which covers all of its images. They are released.
            images: For each prompt, those whose tokens it has.
        """
        raise NotImplementedError

    def step(self, tokens: Tensor, positions: Tensor) -> Tensor:
        """Read tokens (n, Q) at these positions of the rows, or -1 for padding -> logits (n, Q, V) fp32."""
        raise NotImplementedError

    def keep(self, order: np.ndarray) -> None:
        """Row i goes on as what was row order[i]; the others are gone."""
        raise NotImplementedError

    def num_free_pages(self, lengths: np.ndarray) -> int:
        """Those left if the rows cache so many tokens (n,); negative if they cannot."""
        return sys.maxsize

    def reserve(self, lengths: np.ndarray) -> None:
        """Make room for the next steps, after which the rows have cached at most so many tokens (n,)."""

    def hold(self, row: int, length: int) -> Prefix:
        """Keep the cache of a row's first tokens until it is released."""
        raise NotImplementedError

    def release(self, prefix: Prefix) -> None:
        raise NotImplementedError

    def reach(self, length: int) -> int:
        """The most tokens to which a prompt of this length can grow before it must be read again."""
        return sys.maxsize

    def states(self) -> list[Tensor]:
        """The states (R, ...) of all recurrent and convolutional layers, which a step cannot write twice."""
        return []


def open_decoder(model: Any, num_rows: int, num_columns: int, num_pages: int) -> Decoder:
    """A decoder for a transformers causal LM: at most num_rows rows, each with at most num_columns cached tokens.

    The model's weights must stay where they are while it is used. Raises ModelError when the model has no key/value
    cache.
    """
    cache_argument(model)  # refuses a model without one
    if not can_refill(model.config):
        return PaddedDecoder(model)
    in_place = recurrent.uses_attention_interface(model) and reads_pages(model, PagedDecoder)
    if recurrent.has_states(model.config) and not keeps_states(model, PagedDecoder, in_place):
        return PaddedDecoder(model)
    return PagedDecoder(model, num_rows, num_columns, num_pages, in_place)


def can_refill(config: PretrainedConfig) -> bool:
    """Whether a model's cache is of a kind that rows can join while others are running."""
    kinds = set(recurrent.cache_layers(config)) - recurrent.ATTENTION_LAYERS
    if not kinds:
        return True
    return fast_paths.are_on and kinds <= recurrent.STATE_LAYERS and recurrent.num_attention_layers(config) > 0


def cache_argument(model: Any) -> str:
    """How the forward pass of a model calls its cache: `cache` since transformers 5.27, `past_key_values` before.

    Raises ModelError when the model has none.
    """
    parameters = inspect.signature(model.forward).parameters
    for name in ("cache", "past_key_values"):
        if name in parameters:
            return name
    raise ModelError(f"{type(model).__name__} does not support a KV cache, which generation needs; use another model")


class PagedDecoder(Decoder):
    """Rows in one pool of pages: they join, grow and leave at any time.

    A prefill uses the model's own attention. So does a step without `reads_pages`, on a copy of one layer's cache.
    """

    can_refill = True

    def __init__(self, model: Any, num_rows: int, num_columns: int, num_pages: int, reads_pages: bool):
        self.model, self.device = model, next(model.parameters()).device
        self.reads_pages = reads_pages
        self.takes_prefixes = not recurrent.has_states(model.config)
        self.page_size = memory.PAGE_TOKENS
        self.pool = PagePool(num_pages, self.page_size, num_rows, num_columns)
        self.current = CurrentPass(num_rows, (1 + num_pages) * self.page_size, self.page_size)
        self.cache = Cache(layers=paged_layers(model.config, self.current))
        self.lengths = np.zeros(0, np.int64)  # (n,) the tokens that the rows have pages for
        self.device_table = torch.zeros(self.pool.table.shape, dtype=torch.int64, device=self.device)
        self._shifts = torch.zeros(num_rows, 1, dtype=torch.int64, device=self.device)  # see `Vision.position_shift`
        self._with_cache = {cache_argument(model): self.cache, "use_cache": True}
        self._takes_positions = "position_ids" in inspect.signature(model.forward).parameters
        self._may_pad = self.takes_prefixes or not _remembers_padding(model)
        self._switch_length = long_rope.switch_length(model)

    def prefill(
        self, prompts: Sequence[np.ndarray], prefixes: Sequence[Prefix | None] = (), images: Sequence[Images] = ()
    ) -> Prefill:
        """Equal prompts are read once."""
        seen = PromptImages(self.model, prompts, images)
        first = len(self.lengths)
        lengths = np.array([len(prompt) - 1 for prompt in prompts])
        numbers: dict[object, int] = {}
        sources = [numbers.setdefault((prompt.tobytes(), seen.images[i]), i) for i, prompt in enumerate(prompts)]
        given = {i: prefix for i, prefix in enumerate(prefixes) if prefix is not None}
        copies = {i: source for i, source in enumerate(sources) if source != i and i not in given}
        cached = np.array([given[i].length if i in given else lengths[i] * (i in copies) for i in range(len(prompts))])
        self.lengths = np.append(self.lengths, [0 if i in copies else n for i, n in enumerate(lengths)])
        self._continue({first + i: prefix for i, prefix in given.items()})
        for state in self.states():  # no pass fills the row of a prompt with a single token
            state[first : len(self.lengths)].zero_()
        budget = PREFILL_TOKENS.get(self.device.type, PREFILL_TOKENS["cuda"]) if self._may_pad else 1
        chunks = list(prefill_chunks(lengths, cached, budget, architecture.hidden_size(self.model)))
        for chunk in chunks:
            self._read([prompts[i][cached[i] : -1] for i in chunk], cached[chunk], seen, chunk, first + chunk)
        self.lengths[first:] = lengths
        self._continue({first + i: self.hold(first + source, int(lengths[i])) for i, source in copies.items()})
        copy_rows(self.states(), first + np.array([*copies]), first + np.array([*copies.values()]))
        shifts = np.array([[seen.shift(source)] for source in sources])
        self._shifts[first : len(self.lengths)] = to_device(shifts, self.device)
        return Prefill(len(chunks), cached.tolist())

    def _continue(self, prefixes: dict[int, Prefix]) -> None:
        """Give all rows their pages. These new rows share the full pages of their prefixes, and copy the last one."""
        for row, prefix in prefixes.items():
            self.pool.share(row, prefix)
        self.reserve(self.lengths)
        partial = {row: prefix.pages for row, prefix in prefixes.items() if prefix.length % self.page_size}
        targets = np.array([self.pool.table[row, len(pages) - 1] for row, pages in partial.items()])
        layers = [layer for layer in self.cache.layers if isinstance(layer, PagedLayer) and layer.is_initialized]
        pools = [pool.unflatten(0, (-1, self.page_size)) for layer in layers for pool in (layer.keys, layer.values)]
        copy_rows(pools, targets, np.array([pages[-1] for pages in partial.values()]))
        for prefix in prefixes.values():
            self.release(prefix)

    def _read(
        self, lines: Sequence[np.ndarray], cached: np.ndarray, seen: PromptImages, chunk: np.ndarray, rows: np.ndarray
    ) -> None:
        """One forward pass over these tokens of the prompts `chunk`, each line behind so many cached ones."""
        # Padding comes last, where causal attention does not look. Recurrent layers need it first.
        input_ids, places = _padded(lines, cached, is_left=not self.takes_prefixes, device=self.device)
        new_rows = to_device(rows, self.device)
        table = self.device_table[new_rows]
        self.current.begin(table, places, new_rows)
        positions = places.clamp(min=0)
        inputs: dict[str, Any] = {}
        if width := int(cached.max()):
            inputs["attention_mask"] = self.current.gather_past(table, places, width)
            positions = positions + to_device(np.array([[seen.shift(i)] for i in chunk]), self.device)
        elif self.takes_prefixes:  # a restart of the positions would look like a packed document
            positions = torch.arange(places.shape[1], device=self.device).expand_as(places)
        else:
            inputs["attention_mask"] = (places >= 0).long()
        if self._takes_positions and "attention_mask" in inputs:
            inputs["position_ids"] = positions
        if not width:
            inputs |= seen.inputs(chunk.tolist(), input_ids, positions)
        with self._rope_by(places.amax(1, keepdim=True) + 2):  # the lengths with the token that the first step reads
            architecture.backbone(self.model)(input_ids=input_ids, **inputs, **self._with_cache)

    def step(self, tokens: Tensor, positions: Tensor) -> Tensor:
        logits: Tensor = self.call(self.model, tokens, positions).logits
        return logits.float()

    def call(self, module: nn.Module, tokens: Tensor, positions: Tensor) -> Any:
        """Run the model, or its backbone, for a step."""
        current = self.current
        table = self.device_table[: len(tokens)]
        current.begin(table, positions)
        if self.reads_pages:
            current.paged = PagedRows(table, positions, self.page_size, current.num_slots)
            current.width = 1  # some models only ask whether anything is cached
            inputs = {"attention_mask": tokens.new_ones(NO_MASK, dtype=torch.bool)}
        else:
            inputs = {"attention_mask": current.gather_past(table, positions, max(0, int(positions.max())))}
        if self._takes_positions:
            inputs["position_ids"] = (positions + self._shifts[: len(tokens)]).where(positions >= 0, 0)
        with self._rope_by(None), using_paged_attention(self.model) if self.reads_pages else nullcontext():
            return module(input_ids=tokens, **inputs, **self._with_cache)

    def _rope_by(self, lengths: Tensor | None) -> AbstractContextManager[None]:
        return nullcontext() if self._switch_length is None else long_rope.by_length(self.model, lengths)

    def keep(self, order: np.ndarray) -> None:
        copy_rows([self._shifts, *self.states()], np.arange(len(order)), order)
        self.pool.keep(order)
        self.lengths = self.lengths[order]

    def num_free_pages(self, lengths: np.ndarray) -> int:
        return self.pool.num_free(lengths)

    def reserve(self, lengths: np.ndarray) -> None:
        self.lengths = np.maximum(self.lengths, lengths)
        self.pool.grow(self.lengths)
        if self.pool.has_changed:
            self.device_table.copy_(to_device(self.pool.table, self.device))
            self.pool.has_changed = False

    def hold(self, row: int, length: int) -> Prefix:
        return self.pool.hold(row, length)

    def release(self, prefix: Prefix) -> None:
        self.pool.release(prefix)

    def reach(self, length: int) -> int:
        """LongRoPE gives all tokens other frequencies once the model reads more than its original context length."""
        limit = self._switch_length
        return sys.maxsize if limit is None or length > limit else limit + 1

    def states(self) -> list[Tensor]:
        return [state for layer in self.cache.layers if isinstance(layer, StateLayer) for state in layer.states]


class PaddedDecoder(Decoder):
    """Rows in the cache that transformers makes for the model, padded on the left. All of a batch begin together."""

    def __init__(self, model: Any):
        self.model, self.device = model, next(model.parameters()).device
        self._parameters = inspect.signature(model.forward).parameters
        self._cache: Any = None
        self._prompts = self._mask = torch.zeros(0, 0, dtype=torch.int64, device=self.device)  # (n, C), 1 = a token
        self._seen = PromptImages(model, (), ())
        self._shifts = self._mask  # (n, 1), see `Vision.position_shift`

    def prefill(
        self, prompts: Sequence[np.ndarray], prefixes: Sequence[Prefix | None] = (), images: Sequence[Images] = ()
    ) -> Prefill:
        """Begin a batch; the one before is over. The first step reads the prompts."""
        self._prompts, places = _padded(prompts, np.zeros(len(prompts), np.int64), is_left=True, device=self.device)
        self._mask = (places >= 0).long()
        self._cache = None
        self._seen = PromptImages(self.model, prompts, images)
        return Prefill(0, [0] * len(prompts))

    def step(self, tokens: Tensor, positions: Tensor) -> Tensor:
        of_images = {}
        if self._cache is None:
            self._cache, tokens = DynamicCache(config=self.model.config), self._prompts
            positions = (self._mask.cumsum(1) - 1).clamp(min=0)
            of_images = self._seen.inputs(range(len(tokens)), tokens, positions)
            self._shifts = torch.tensor([[self._seen.shift(i)] for i in range(len(tokens))], device=self.device)
        else:
            self._mask = torch.cat([self._mask, self._mask.new_ones(len(tokens), 1)], 1)
            positions = (positions + self._shifts).clamp(min=0)
        optional = {"position_ids": positions, "logits_to_keep": 1, cache_argument(self.model): self._cache}
        logits = self.model(
            input_ids=tokens,
            attention_mask=self._mask,
            use_cache=True,
            **{name: value for name, value in optional.items() if name in self._parameters} | of_images,
        ).logits[:, -1:]
        return logits.float()

    def keep(self, order: np.ndarray) -> None:
        rows = torch.from_numpy(order).to(self.device)
        self._mask = self._mask[rows]
        self._shifts = self._shifts[rows]
        self._cache.reorder_cache(rows)


def _padded(lines: Sequence[np.ndarray], starts: np.ndarray, is_left: bool, device: torch.device) -> list[Tensor]:
    """Token ids, and their positions from `starts` on or -1 for padding; (n, P) each."""
    longest = max(map(len, lines))
    ids = np.zeros((len(lines), longest), np.int64)
    positions = np.full_like(ids, -1)
    for i, line in enumerate(lines):
        own = slice(longest - len(line), None) if is_left else slice(len(line))
        ids[i, own] = line
        positions[i, own] = starts[i] + np.arange(len(line))
    return [to_device(ids, device), to_device(positions, device)]


def _remembers_padding(model: Any) -> bool:
    """transformers zeroes the padding before a recurrent layer's projections, so their bias would enter its state."""
    layers = (layer for mixer in recurrent.mixers(model) for layer in mixer.modules())
    return any(isinstance(layer, nn.Linear) and layer.bias is not None for layer in layers)
