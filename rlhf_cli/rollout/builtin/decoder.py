"""Decoders: a batch of growing texts inside a model, and the logits of its next tokens.

Shapes: n running rows of at most R, V vocabulary, K key/value heads, C columns of the cache, P tokens of a prompt, D
width of a head.
"""

from __future__ import annotations

import inspect
import logging
from collections.abc import Iterator, Sequence
from typing import Any, Literal, NamedTuple, Protocol

import numpy as np
import torch
from torch import Tensor, nn
from transformers import PretrainedConfig
from transformers.cache_utils import Cache, DynamicCache

from rlhf_cli.common.notices import notify
from rlhf_cli.data.images import Images
from rlhf_cli.distributed.compiled.forwards import using_kernels
from rlhf_cli.errors import ModelError
from rlhf_cli.models import architecture
from rlhf_cli.models.internals.of_transformers import attention_implementation
from rlhf_cli.models.layout import recurrent
from rlhf_cli.models.layout.kernel_checks import Heads
from rlhf_cli.models.layout.row_layout import sliding_windows
from rlhf_cli.models.layout.varlen import CachedRows, reads_cache
from rlhf_cli.models.memory.errors import is_memory_error
from rlhf_cli.ops.fast_paths import fast_paths
from rlhf_cli.rollout.builtin import ragged
from rlhf_cli.rollout.builtin.cache import InPlaceLayer, NewRow, Prefix, Window
from rlhf_cli.rollout.builtin.chunks import prefill_chunks
from rlhf_cli.rollout.builtin.images import PromptImages
from rlhf_cli.rollout.builtin.kernels import SINGLE_QUERY
from rlhf_cli.rollout.builtin.shapes import MASK_ALIGNMENT, Shape
from rlhf_cli.rollout.builtin.state_check import keeps_states
from rlhf_cli.rollout.builtin.states import StateLayer, in_place_layers

# Tokens of prompts, padding included, that are read in one forward pass, by device. A GPU wants much at a time (at
# hidden 4096 in bf16 the widest activation of a Llama MLP then takes 0.4 GB). A CPU is busy with little, and reading
# prompts of similar length apart saves padding (measured: 4 prompts of 64 cost as much each as 32).
PREFILL_TOKENS = {"cpu": 512, "cuda": 16384}
# Steps of a CUDA graph read a multiple of so many columns. Each graph costs about two steps to make.
GRAPH_COLUMNS = 128
FIRST_COLUMNS = 1024  # of a cache that grows on demand
GRAPH_ROUNDING = 0.02  # of the largest logit, between a graph and the same step without: kernels may differ

log = logging.getLogger(__name__)


class Prefill(NamedTuple):
    """The forward passes that reading some prompts took, and the tokens of each prompt that needed none."""

    num_passes: int
    num_cached: list[int]


class Decoder(Protocol):
    """What the sampler asks of a model.

    Attributes:
        can_refill: Prompts may join while other rows are running.
        takes_prefixes: A prompt may continue from a `Prefix`.
    """

    can_refill: bool
    takes_prefixes: bool
    device: torch.device

    def prefill(
        self, prompts: Sequence[np.ndarray], prefixes: Sequence[Prefix | None] = (), images: Sequence[Images] = ()
    ) -> Prefill:
        """Read prompts (P,), all but the last token of each: new rows behind the running ones, in this order.

        Args:
            prefixes: For each prompt, the cache of its beginning if there is one. It covers all of its images.
            images: For each prompt, those whose tokens it has.
        """

    def copy_prefix(self, row: int, length: int) -> Prefix | None:
        """The cache of a row's first tokens, or None if this decoder cannot continue from one."""

    def step(self, tokens: Tensor) -> Tensor:
        """tokens (n,) int64: the newest of each row, at first the last of its prompt -> logits (n, V) fp32.

        They are the caller's, to change as well, until the next step.
        """

    def keep(self, order: np.ndarray) -> None:
        """Row i goes on as what was row order[i]; the others are gone."""


def open_decoder(model: Any, num_rows: int, num_columns: int) -> Decoder:
    """A decoder for a transformers causal LM; at most num_rows rows of at most num_columns tokens each.

    The model's weights must stay where they are while it is used. Raises ModelError when the model has no key/value
    cache.
    """
    cache_argument(model)  # refuses a model without one
    if not can_refill(model.config) or (recurrent.has_states(model.config) and not keeps_states(model, InPlaceDecoder)):
        return PaddedDecoder(model)
    if fast_paths.are_on and next(model.parameters()).device.type == "cuda" and fits_graphs(model, num_columns):
        return GraphDecoder(model, num_rows, num_columns)
    return InPlaceDecoder(model, num_rows, num_columns)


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


class InPlaceDecoder:
    """Rows in one cache, changed in place: they join, grow by one column together, and leave at any time.

    All rows end at the same column, as if their prompts were padded on the left, so that whatever a model derives from
    columns (sliding windows, alibi) is right for each.
    """

    can_refill = True

    def __init__(self, model: Any, num_rows: int, num_columns: int):
        self.model, self.device = model, next(model.parameters()).device
        self.window = Window(num_rows, num_columns, recurrent.has_states(model.config))
        self.takes_prefixes = not self.window.has_states
        self.cache = Cache(layers=in_place_layers(model.config, self.window))
        self._key_layers = [layer for layer in self.cache.layers if isinstance(layer, InPlaceLayer)]
        self._may_pad = not (self.window.has_states and _remembers_padding(model))
        self._with_cache = {cache_argument(model): self.cache, "use_cache": True}
        self.starts = np.zeros(0, np.int64)  # (n,) first column of each row
        self.shifts = np.zeros(0, np.int64)  # (n,) see `Vision.position_shift`
        self._mask_is_final, self._takes_final_mask = False, takes_final_mask(model, num_columns)
        self._device_starts = self._device_shifts = self._columns = torch.arange(num_columns, device=self.device)
        self._takes_positions = "position_ids" in inspect.signature(model.forward).parameters
        self._most_columns = 0  # to which the cache may grow

    def grow_on_demand(self) -> None:
        """Before the first prefill: allocate columns only as the rows come to need them."""
        window = self.window
        self._most_columns = window.num_columns
        window.num_columns = min(window.num_columns, FIRST_COLUMNS)
        window.capacity = window.max_rows * window.num_columns

    def _grow_for(self, length: int) -> None:
        """Keep half as many columns again as a row of this length has, so that the rows seldom have to move."""
        window = self.window
        if window.num_columns < min(length + length // 2, self._most_columns):
            window.num_columns = min(2 * length, self._most_columns)
            window.capacity = window.max_rows * window.num_columns
            for layer in self._key_layers:
                layer.widen()

    def prefill(
        self, prompts: Sequence[np.ndarray], prefixes: Sequence[Prefix | None] = (), images: Sequence[Images] = ()
    ) -> Prefill:
        """Equal prompts next to each other are read once."""
        window = self.window
        seen = PromptImages(self.model, prompts, images)
        lengths = np.array([len(prompt) - 1 for prompt in prompts])
        self._grow_for(int(lengths.max()))
        if not window.num_rows:
            window.first = window.end = int(lengths.max())
        elif window.end < lengths.max():
            self._move_columns(int(lengths.max()))
        cached = np.zeros_like(lengths)
        copies: dict[int, list[int]] = {}  # a prompt that is read -> the prompts that it fills
        original = 0
        for i, prefix in enumerate(prefixes or [None] * len(prompts)):
            if prefix is not None:
                cached[i] = prefix.length
                start = window.end - lengths[i]
                for buffer, tensor in zip(self._buffers(), prefix.tensors, strict=True):
                    buffer[window.num_rows + i, :, start : start + prefix.length] = tensor
            is_same = np.array_equal(prompts[i], prompts[original]) and seen.images[i] == seen.images[original]
            if cached[i] or cached[original] or not is_same:
                original = i
            copies.setdefault(original, []).append(i)
        for state in self._states():  # no pass fills the row of a prompt with a single token
            state[window.num_rows : window.num_rows + len(prompts)].zero_()
        chunks = self._chunks(np.array(list(copies)), lengths, cached)
        for chunk in chunks:
            window.new_rows = [
                NewRow(window.num_rows + copy, line, int(lengths[i]), int(cached[i]))
                for line, i in enumerate(chunk)
                for copy in copies[i]
            ]
            self._read([prompts[i][cached[i] : -1] for i in chunk], cached[chunk], seen, chunk)
        window.new_rows = None
        window.num_rows += len(prompts)
        shifts = np.zeros_like(lengths)
        for i, filled in copies.items():
            shifts[filled] = seen.shift(i)
        self.shifts = np.concatenate([self.shifts, shifts])
        self._set_starts(np.concatenate([self.starts, window.end - lengths]))
        return Prefill(len(chunks), [int(cached[i] if i in copies else lengths[i]) for i in range(len(prompts))])

    def _chunks(self, originals: np.ndarray, lengths: np.ndarray, cached: np.ndarray) -> list[list[int]]:
        """Divide the prompts `originals` into forward passes."""
        budget = PREFILL_TOKENS.get(self.device.type, PREFILL_TOKENS["cuda"]) if self._may_pad else 1
        parts = prefill_chunks(lengths[originals], cached[originals], budget, architecture.hidden_size(self.model))
        return [originals[part].tolist() for part in parts]

    def _read(self, lines: Sequence[np.ndarray], cached: np.ndarray, seen: PromptImages, chunk: list[int]) -> None:
        """One forward pass over these tokens of the prompts `chunk`, each line behind so many cached ones."""
        if self.window.has_states:
            self._read_left_padded(lines, seen, chunk)
            return
        longest = max(map(len, lines))
        # Padded behind, where causal attention does not look, with any token.
        mode: Literal["edge", "constant"] = "edge" if seen.vision is None else "constant"  # never an image token
        arrays = {"input_ids": np.stack([np.pad(line, (0, longest - len(line)), mode=mode) for line in lines])}
        if width := cached.max():
            arrays["attention_mask"] = np.arange(width + longest) >= width - cached[:, None]
            if self._takes_positions:
                offsets = np.minimum(np.arange(longest), np.array([[len(line) - 1] for line in lines]))
                arrays["position_ids"] = (cached + [seen.shift(i) for i in chunk])[:, None] + offsets
        inputs = {name: torch.from_numpy(array.astype(np.int64)).to(self.device) for name, array in arrays.items()}
        if not width:
            positions = torch.arange(longest, device=self.device).expand(len(lines), -1)
            inputs |= seen.inputs(chunk, inputs["input_ids"], positions)
        architecture.backbone(self.model)(**inputs, **self._with_cache)

    def _read_left_padded(self, lines: Sequence[np.ndarray], seen: PromptImages, chunk: list[int]) -> None:
        input_ids, mask = _left_padded(lines, self.device)
        positions = (mask.cumsum(1) - 1).clamp(min=0)
        inputs = {"position_ids": positions} | seen.inputs(chunk, input_ids, positions)
        architecture.backbone(self.model)(input_ids=input_ids, attention_mask=mask, **inputs, **self._with_cache)

    def copy_prefix(self, row: int, length: int) -> Prefix | None:
        if not self.takes_prefixes:
            return None
        start = int(self.starts[row])
        return Prefix(length, [buffer[row, :, start : start + length].clone() for buffer in self._buffers()])

    def step(self, tokens: Tensor) -> Tensor:
        window = self.window
        if window.end == window.num_columns:
            self._grow_for(window.end - window.first)
        if window.end == window.num_columns:
            self._move_columns(window.end - window.first)
        first, end = window.first, window.end
        mask = self._columns[first : end + 1] >= self._device_starts[:, None]
        positions = end - self._device_starts + self._device_shifts
        inputs: dict[str, Any] = {"position_ids": positions[:, None]} if self._takes_positions else {}
        if self._mask_is_final:
            mask = mask[:, None, None]
            if self.device.type == "cpu":
                mask = ragged.in_bands(mask, self.starts - first)
        logits = self.model(input_ids=tokens[:, None], attention_mask=mask, **self._with_cache, **inputs).logits[:, -1]
        window.end += 1
        return logits.float()

    def keep(self, order: np.ndarray) -> None:
        # Row by row: they are few, and indexing with tensors takes five times as long.
        moves = [(to, source) for to, source in enumerate(order.tolist()) if to != source]
        columns = slice(self.window.first, self.window.end)
        for used in (*(buffer[:, :, columns] for buffer in self._buffers()), *self._states()):
            for to, source in moves:
                used[to].copy_(used[source])
        self.window.num_rows = len(order)
        self.shifts = self.shifts[order]
        self._set_starts(self.starts[order])

    def limit_to(self, shapes: Sequence[Shape]) -> None:
        """Before the first prefill: allocate only what these shapes need. None has more rows or columns than now."""
        self.window.capacity = max(shape.rows * shape.columns for shape in shapes)
        self.reshape(shapes[-1])

    def reshape(self, shape: Shape) -> None:
        """Give the cache another shape, with room for the running rows. One layer's keys are copied at a time."""
        window = self.window
        used = slice(window.first, window.end)
        window.max_rows, window.num_columns = shape
        for layer in self._key_layers:
            layer.reshape(used)
        window.end -= used.start
        self._set_starts(self.starts - used.start)

    def _move_columns(self, end: int) -> None:
        """Shift what is used so that it ends at column `end`."""
        window, by = self.window, end - self.window.end
        for buffer in self._buffers():
            rows = buffer[: window.num_rows]
            rows[:, :, window.first + by : end] = rows[:, :, window.first : window.end].clone()
        window.first, window.end = window.first + by, end
        self._set_starts(self.starts + by)

    def _buffers(self) -> Iterator[Tensor]:
        """Keys and values (R, K, C, D) of each layer."""
        for layer in self._key_layers:
            if layer.is_initialized:
                yield from (layer.keys, layer.values)

    def _states(self) -> list[Tensor]:
        """The states (R, ...) of all recurrent and convolutional layers."""
        return [state for layer in self.cache.layers if isinstance(layer, StateLayer) for state in layer.states]

    def _set_starts(self, starts: np.ndarray) -> None:
        self.starts, self._device_starts = starts, torch.from_numpy(starts).to(self.device)
        self._device_shifts = torch.from_numpy(self.shifts).to(self.device)
        self.window.first = int(starts.min(initial=self.window.end))
        # Where all columns are seen, the fused kernel is quicker without a mask: transformers finds that out by itself,
        # from a mask of two dimensions, at the price of waiting for a GPU.
        is_ragged = self.device.type != "cpu" or bool((starts != self.window.first).any())
        self._mask_is_final = is_ragged and self._takes_final_mask


class GraphDecoder(InPlaceDecoder):
    """Steps of few fixed shapes, each captured as a CUDA graph: the host launches one graph, not a thousand kernels.

    A step computes all rows, or a half, a quarter, ... of them, and the first columns, a multiple of GRAPH_COLUMNS.
    If every layer uses the varlen kernel, which reads only a row's own columns, one graph covers all of them.
    Nobody reads what it computes of rows that are not running. All that differs between steps of a shape is in tensors.
    Where no graph can be made, steps are those of InPlaceDecoder. On a CPU the same function runs without a graph.
    """

    # Models whose steps cannot be captured, which are not tried again; and those whose first graph was right.
    without_graphs: set[type] = set()
    checked: set[type] = set()

    def __init__(self, model: Any, num_rows: int, num_columns: int):
        super().__init__(model, num_rows, _round_up(num_columns, MASK_ALIGNMENT))
        self._tokens, self._all_starts, self._all_shifts = torch.zeros(
            3, num_rows, dtype=torch.int64, device=self.device
        )
        self._end = torch.zeros(1, dtype=torch.int64, device=self.device)
        # By (rows, columns, columns of the cache); None after the first step of this shape.
        self._graphs: dict[tuple[int, int, int], torch.cuda.CUDAGraph | None] = {}
        # Memory that the graphs share, since they never run at the same time, and the logits (R, V) that all write.
        self._pool: Any = None
        self._logits: Tensor | None = None
        self._out_of_memory = False  # affects this rollout only: the next one may have more free memory
        self._skips_padding: bool | None = None  # decided at the first step, whose check may wait for the device
        self._ignores_columns = False  # every layer has been seen to use the varlen kernel

    def step(self, tokens: Tensor) -> Tensor:
        window = self.window
        if self._out_of_memory or type(self.model) in self.without_graphs:
            return super().step(tokens)
        if window.end == window.num_columns:
            self._move_columns(window.end - window.first)
        if self._skips_padding is None:
            self._skips_padding = self._has_varlen_kernel()
        rows = window.max_rows
        while rows // 2 >= len(tokens):
            rows //= 2
        columns = min(_round_up(window.end + 1, GRAPH_COLUMNS), window.num_columns)
        if self._ignores_columns:
            columns = window.num_columns
        self._tokens[: len(tokens)] = tokens
        self._end.fill_(window.end)
        logits = None
        if self.device.type == "cuda":
            try:
                logits = self._replay(rows, columns)
            except RuntimeError as error:
                self._drop_graphs(error)
                return super().step(tokens)
        if logits is None:
            logits = self._compute(rows, columns)
        window.end += 1
        return logits[: len(tokens)]

    def _drop_graphs(self, error: RuntimeError) -> None:
        """Continue without graphs. A full GPU, or a model that waits for the device, is no fault of theirs."""
        self._out_of_memory = is_memory_error(error)
        if not self._out_of_memory:
            self.without_graphs.add(type(self.model))
        self._graphs.clear()  # gives their memory back, the lack of which may be the error
        why = str(error).strip().split("\n")[0]
        name = type(self.model).__name__
        text = f"{name} generates without CUDA graphs, which is slower: {why}"
        if self._out_of_memory or "synchronizing CUDA operation" in why:  # torch has no type for this error
            log.info("%s", text)
        else:
            notify("slow_path", text, subject=name)

    def _has_varlen_kernel(self) -> bool:
        layer = self._key_layers[0]
        if not layer.is_initialized:  # all prompts have a single token
            return False
        heads = Heads.of(layer.keys, layer.keys, layer.values)
        return reads_cache(heads._replace(num_queries=2 * heads.num_keys), len(self._tokens))

    def _set_starts(self, starts: np.ndarray) -> None:
        super()._set_starts(starts)
        # Rows that are not running begin with the next column: they see themselves, at positions that the model has.
        self._all_starts.fill_(self.window.end)
        self._all_starts[: len(starts)] = self._device_starts
        self._all_shifts.fill_(0)
        self._all_shifts[: len(starts)] = self._device_shifts

    def _replay(self, rows: int, columns: int) -> Tensor | None:
        """As _compute, by a graph from the second step of a shape on. None if the step is still to be computed.

        Raises:
            RuntimeError: There can be no graph. Recurrent states are then as before the step.
        """
        shape = rows, columns, self.window.num_columns  # the last decides the strides; the addresses never change
        if shape not in self._graphs:
            # In the first step libraries choose their kernels, and a model that waits for the device shows itself.
            self._graphs[shape] = None
            torch.cuda.set_sync_debug_mode("error")
            try:
                logits = self._compute(rows, columns, is_trial=True)
            finally:
                torch.cuda.set_sync_debug_mode("default")
            if self._logits is None:
                self._logits = logits.new_empty(len(self._tokens), logits.shape[1])
            return None if self.window.has_states else logits
        assert self._logits is not None
        if (graph := self._graphs[shape]) is None:
            graph = torch.cuda.CUDAGraph()
            # Where capturing fails, torch.cuda.graph leaves its own stream behind as the current one. Other threads,
            # such as NCCL's, may go on with what a capture forbids.
            with (
                torch.cuda.stream(torch.cuda.current_stream()),
                torch.cuda.graph(graph, pool=self._pool, capture_error_mode="thread_local"),
            ):
                self._logits[:rows].copy_(self._compute(rows, columns))
            self._pool = graph.pool()
            self._graphs[shape] = graph
        if type(self.model) in self.checked:
            graph.replay()
            return self._logits
        count = self.window.num_rows
        expected = self._compute(rows, columns, is_trial=True)[:count]
        before = [state[:count].cpu() for state in self._states()]  # the GPU has no room for a copy
        try:
            graph.replay()
            if not (self._logits[:count] - expected).abs().max() <= GRAPH_ROUNDING * expected.abs().max():
                raise RuntimeError("the first graph's logits differ from the model's")
        except RuntimeError:
            for state, saved in zip(self._states(), before, strict=True):
                state[:count].copy_(saved)
            raise
        self.checked.add(type(self.model))
        return self._logits

    def _compute(self, rows: int, columns: int, is_trial: bool = False) -> Tensor:
        """One step of the first rows and columns -> logits (rows, V) fp32. Tokens, starts and end are in tensors."""
        starts, places = self._all_starts[:rows, None], self._columns[:columns]
        # Added to the scores: of a boolean mask each layer would make such a one.
        mask = torch.zeros(rows, 1, 1, columns, dtype=self.model.dtype, device=self.device)
        mask.masked_fill_(((places < starts) | (places > self._end))[:, None, None], float("-inf"))
        calls: list[bool] = []
        if self._skips_padding:
            lengths = self._end + 1 - starts[:, 0]
            mask = ragged.by_varlen(mask, CachedRows(self._key_layers[0].keys, starts[:, 0], lengths), calls)
        self.window.fixed = rows, columns, self._end
        self.window.is_trial = is_trial
        try:
            with using_kernels(compiled=True):  # a graph replays them without their overhead
                logits = self.model(
                    input_ids=self._tokens[:rows, None],
                    attention_mask=mask,
                    position_ids=self._end - starts + self._all_shifts[:rows, None],
                    **self._with_cache,
                ).logits[:, -1]
        finally:
            self.window.fixed = None
            self.window.is_trial = False
        self._ignores_columns = len(calls) >= len(self._key_layers) and all(calls)
        return logits.float()


def fits_graphs(model: Any, num_columns: int) -> bool:
    """Whether steps of GraphDecoder are right for a model: it takes positions and a final mask.

    Kernels for quantised weights are not torch's own, and not known to be captured rightly.
    """
    takes_positions = "position_ids" in inspect.signature(model.forward).parameters
    is_quantised = getattr(model, "hf_quantizer", None) is not None
    return takes_positions and not is_quantised and takes_final_mask(model, num_columns)


def takes_final_mask(model: Any, num_columns: int) -> bool:
    """Whether every layer of a model may be given the mask (n, 1, 1, C) of one new token as it is, True = look.

    Otherwise transformers makes the masks, in each step anew, from one of (n, C).
    """
    narrowest = min(sliding_windows(model), default=num_columns)
    is_boolean = attention_implementation(model.config) in ("sdpa", SINGLE_QUERY)
    return recurrent.uses_attention_interface(model) and is_boolean and narrowest >= num_columns


class PaddedDecoder:
    """Rows in the cache that transformers makes for the model, padded on the left. All of a batch begin together."""

    can_refill = False
    takes_prefixes = False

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
        self._prompts, self._mask = _left_padded(prompts, self.device)
        self._cache = None
        self._seen = PromptImages(self.model, prompts, images)
        return Prefill(0, [0] * len(prompts))

    def copy_prefix(self, row: int, length: int) -> Prefix | None:
        return None

    def step(self, tokens: Tensor) -> Tensor:
        is_first = self._cache is None
        if is_first:
            self._cache, ids = DynamicCache(config=self.model.config), self._prompts
        else:
            ids = tokens[:, None]
            self._mask = torch.cat([self._mask, self._mask.new_ones(len(tokens), 1)], 1)
        positions = (self._mask.cumsum(1) - 1).clamp(min=0)[:, -ids.shape[1] :]
        optional = {"position_ids": positions, "logits_to_keep": 1, cache_argument(self.model): self._cache}
        of_images = {}
        if is_first:
            of_images = self._seen.inputs(range(len(ids)), ids, positions)
            self._shifts = torch.tensor([[self._seen.shift(i)] for i in range(len(ids))], device=self.device)
        else:
            optional["position_ids"] = positions + self._shifts
        logits = self.model(
            input_ids=ids,
            attention_mask=self._mask,
            use_cache=True,
            **{name: value for name, value in optional.items() if name in self._parameters} | of_images,
        ).logits[:, -1]
        return logits.float()

    def keep(self, order: np.ndarray) -> None:
        rows = torch.from_numpy(order).to(self.device)
        self._mask = self._mask[rows]
        self._shifts = self._shifts[rows]
        self._cache.reorder_cache(rows)


def _left_padded(lines: Sequence[np.ndarray], device: torch.device) -> tuple[Tensor, Tensor]:
    """Token ids and their mask, (n, P) each."""
    longest = max(map(len, lines))
    ids, mask = np.zeros((2, len(lines), longest), np.int64)
    for i, line in enumerate(lines):
        ids[i, longest - len(line) :] = line
        mask[i, longest - len(line) :] = 1
    return torch.from_numpy(ids).to(device), torch.from_numpy(mask).to(device)


def _remembers_padding(model: Any) -> bool:
    """transformers zeroes the padding before a recurrent layer's projections, so their bias would enter its state."""
    layers = (layer for mixer in recurrent.mixers(model) for layer in mixer.modules())
    return any(isinstance(layer, nn.Linear) and layer.bias is not None for layer in layers)


def _round_up(count: int, multiple: int) -> int:
    return -(-count // multiple) * multiple
