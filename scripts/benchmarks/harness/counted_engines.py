"""Generation engines that count the work of one H100 for Llama 3.1 8B's shape, and compute nothing.

The built-in engine is the program's own, without its forward passes and its sampling. vLLM is a model of its scheduler.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import cache
from types import SimpleNamespace
from typing import Any
from unittest import mock

import numpy as np
import torch

from rlhf_cli.data.sample import Response
from rlhf_cli.models.load import meta_model
from rlhf_cli.models.memory import estimate as memory
from rlhf_cli.rollout.builtin import decoder, rows, sampler
from rlhf_cli.rollout.engine import BuiltinEngine
from rlhf_cli.rollout.generation import Counts, Demand
from rlhf_cli.rollout.request import Request, Sampled, starting_order
from rlhf_cli.rollout.stops import make_stops
from rlhf_cli.training.plan import cost
from tests.support.simulated_runs import LLAMA3_1_8B

SIZE = cost.model_size(LLAMA3_1_8B)
TOKEN_BYTES = memory.cache_bytes(LLAMA3_1_8B, torch.bfloat16, 1, 1)

# Assumed seconds on an H100. The rates of training and of the other forward passes are those of plan/cost.py too.
READ_TOKEN = cost.FORWARD * cost.TOKEN * SIZE.total  # 0.04 ms
PREFILL_PASS = cost.FORWARD * cost.BLOCK * SIZE.num_blocks  # 16 ms
DECODING_STEP = cost.DECODE * SIZE.total  # 8.0 ms, or READ_TOKEN for each row if that is more
VLLM_STEP = cost.VLLM_DECODE * SIZE.total  # 6.2 ms, likewise
HOST_BYTE = cost.COPY / 2  # 10 GB/s to or from CPU memory
CACHE_BYTE = cost.CACHE_BYTE
ATTENDED_PAIR = cost.attention_seconds(LLAMA3_1_8B, 1)  # a query and a key, in a forward pass
GRAPH = 0.07
CHECKPOINT_BYTE = 1 / 2e9

Length = Callable[[int], int]  # `Request.sample` -> the length of that response without a limit


def attention_seconds(lengths: Iterable[int]) -> float:
    """Of a forward pass over sequences of these lengths."""
    return ATTENDED_PAIR * sum(length * (length + 1) / 2 for length in lengths)


@dataclass
class Tally:
    """One rank's work in one generation. `rows` and `cached` (tokens read from the KV cache) are sums over steps."""

    steps: int = 0
    rows: int = 0
    sampled: int = 0  # `rows` without padding and rows that have ended
    cached: int = 0
    decoding_seconds: float = 0.0
    prefilled: int = 0
    prefill_passes: int = 0
    prefill_attention_seconds: float = 0.0
    graphs: set[object] = field(default_factory=set)
    transfer_seconds: float = 0.0

    def add_step(self, num_rows: int, num_cached: int, least_seconds: float) -> None:
        self.steps += 1
        self.rows += num_rows
        self.cached += num_cached
        self.decoding_seconds += max(least_seconds, READ_TOKEN * num_rows) + CACHE_BYTE * TOKEN_BYTES * num_cached

    @property
    def prefill_seconds(self) -> float:
        return READ_TOKEN * self.prefilled + PREFILL_PASS * self.prefill_passes + self.prefill_attention_seconds

    @property
    def seconds(self) -> float:
        return self.decoding_seconds + self.prefill_seconds + GRAPH * len(self.graphs) + self.transfer_seconds


# --- the built-in engine


class Shell(torch.nn.Module):
    """One rank's policy, which has no weights and claims to be on a device."""

    dtype = torch.bfloat16
    config = LLAMA3_1_8B
    _supports_attention_backend = True

    def __init__(self, device: str, tallies: list[Tally], length: Length):
        super().__init__()
        self.eval()
        self.device = torch.device(device)
        self.tallies = tallies
        self.length = length

    def parameters(self, recurse: bool = True) -> Iterator[Any]:
        yield self

    def forward(self, past_key_values: Any, position_ids: Any) -> None:
        """The decoder reads only this signature."""


class CountedDecoder(decoder.GraphDecoder):
    """The decoder of a GPU whose attention skips padding. Each shape of a step is one graph."""

    def __init__(self, model: Shell, *sizes: Any):
        super().__init__(Shell("cpu", model.tallies, model.length), *sizes)
        self.tally = model.tallies[-1]

    def _has_varlen_kernel(self) -> bool:
        return True

    def _read(self, lines: Sequence[np.ndarray], *_: Any) -> None:
        self.tally.prefill_passes += 1
        self.tally.prefilled += len(lines) * max(map(len, lines))
        self.tally.prefill_attention_seconds += attention_seconds(map(len, lines))

    def reshape(self, shape: Any) -> None:
        self._count_copy()
        super().reshape(shape)

    def _move_columns(self, end: int) -> None:
        self._count_copy()
        super()._move_columns(end)

    def _count_copy(self) -> None:
        """The used part of the cache is read and written twice."""
        window = self.window
        self.tally.decoding_seconds += 4 * CACHE_BYTE * TOKEN_BYTES * window.num_rows * (window.end - window.first)

    def _compute(self, rows: int, columns: int) -> Any:
        window = self.window
        self._ignores_columns = True  # as the real step finds out
        self.tally.graphs.add((rows, columns, window.num_columns))
        self.tally.add_step(rows, rows * (window.end + 1) - int(self._all_starts.numpy()[:rows].sum()), DECODING_STEP)
        return ()


class ScriptedRows(rows.RunningRows):
    """Rows that end at their invented lengths."""

    def _sample(self, steps: int) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        for _ in range(steps):
            self.decoder.step(self.tokens)
        length = self.decoder.model.length
        left = np.array([length(row.request.sample) for row in self.rows]) - self.lengths
        self.decoder.tally.sampled += int(np.minimum(left, steps).sum())
        has_ended = np.arange(1, steps + 1)[:, None] >= left
        return has_ended, has_ended * (self.stops.num_open + 1), np.zeros(has_ended.shape)


class CountedBuiltin(BuiltinEngine):
    """It needs `stubbed_sampler`."""

    def __init__(self, length: Length):
        self.tallies: list[Tally] = []
        self.shell = Shell("cuda", self.tallies, length)
        super().__init__(self._open_shell, None, 0)

    def _open_shell(self) -> AbstractContextManager[Any]:
        self.tallies.append(Tally())
        return nullcontext(self.shell)


@cache
def _prefill_bytes(longest: int, measure: Callable[..., tuple[int, int]] = sampler.prefill_bytes) -> tuple[int, int]:
    return measure(_meta_policy(), torch.bfloat16, longest)


@cache
def _meta_policy() -> Any:
    return meta_model(LLAMA3_1_8B)


@contextmanager
def stubbed_sampler(free_bytes: int, total_bytes: int) -> Iterator[None]:
    """Inside, the built-in engine accepts a `Shell`, and sizes its batches for a GPU with this much free memory."""
    stubs = {
        "open_decoder": CountedDecoder,
        "RunningRows": ScriptedRows,
        "plain_model": lambda model: model,
        "check_untested_model": lambda model: None,
        "vision_of": lambda model: None,
        "find_stops": lambda *_: make_stops((b"a", b""), (), frozenset({1})),
        "fast_decoding_attention": nullcontext,
        "merged_adapters": lambda *_: nullcontext(),
        "prefill_bytes": lambda model, dtype, longest: _prefill_bytes(longest),
    }

    def no_images(model: Any, prompts: Sequence[np.ndarray], images: Any) -> Any:
        return SimpleNamespace(images=[()] * len(prompts), shift=lambda index: 0)

    with ExitStack() as stack:
        stack.enter_context(mock.patch.multiple(sampler, **stubs))
        # An earlier tree lacks this function.
        stack.enter_context(mock.patch.object(sampler, "fast_decoding_products", nullcontext, create=True))
        stack.enter_context(mock.patch.object(decoder, "PromptImages", no_images))
        stack.enter_context(mock.patch("torch.cuda.mem_get_info", return_value=(free_bytes, total_bytes)))
        for by_device in (decoder.PREFILL_TOKENS, rows.STEPS_PER_LOOK):
            stack.enter_context(mock.patch.dict(by_device, cpu=by_device["cuda"]))
        yield


# --- vLLM


class PagedGeneration:
    """A `Generation` that starts a request as soon as a row and the cache for its whole length are free.

    It reads equal prompts once, within its decoding steps, and pads nothing.
    """

    is_repeatable = True

    def __init__(self, engine: CountedVllm, tally: Tally):
        self.engine = engine
        self.tally = tally
        self.counts = Counts()
        self.num_rounds = 0
        self.waiting: deque[tuple[int, Request]] = deque()
        self.running: dict[int, tuple[Request, int]] = {}  # with the round in which each has started
        self.endings: dict[int, list[int]] = defaultdict(list)  # the keys that end in each round
        self.read_prompts: set[object] = set()
        self.num_cached = 0
        self.num_reserved = 0

    @property
    def is_busy(self) -> bool:
        return bool(self.waiting or self.running)

    def submit(self, requests: Mapping[int, Request]) -> None:
        self.waiting += [(key, requests[key]) for key in starting_order(requests)]

    def collect(self) -> list[tuple[int, Response]]:
        while self.waiting and self._fits(self.waiting[0][1]):
            self._start(*self.waiting.popleft())
        self.num_rounds += 1
        self.num_cached += len(self.running)
        self.tally.sampled += len(self.running)
        self.tally.add_step(len(self.running), self.num_cached, VLLM_STEP)
        return [(key, self._finish(key)) for key in self.endings.pop(self.num_rounds, ())]

    def pause(self) -> dict[int, Sampled]:
        return {key: request.begun for key, request in self.waiting} | {key: self._sampled(key) for key in self.running}

    def _final_size(self, request: Request) -> int:
        return len(request.prompt) - 1 + min(self.engine.length(request.sample), request.max_new_tokens)

    def _fits(self, request: Request) -> bool:
        has_row = len(self.running) < self.engine.max_rows
        return has_row and self.num_reserved + self._final_size(request) <= self.engine.max_tokens

    def _start(self, key: int, request: Request) -> None:
        size = len(request.context) - 1
        num_known = len(request.prompt) - 1 if request.prompt_key in self.read_prompts else 0
        self.tally.prefilled += size - num_known
        self.tally.prefill_attention_seconds += attention_seconds([size]) - attention_seconds([num_known])
        self.read_prompts.add(request.prompt_key)
        self.num_cached += size
        self.num_reserved += self._final_size(request)
        self.running[key] = request, self.num_rounds
        self.endings[self.num_rounds + self._final_size(request) - size].append(key)

    def _sampled(self, key: int) -> Sampled:
        request, first_round = self.running[key]
        new = np.zeros(self.num_rounds - first_round)
        return request.begun.extended(new, new, 0)

    def _finish(self, key: int) -> Response:
        token_ids = self._sampled(key).token_ids
        request, _ = self.running.pop(key)
        self.num_cached -= self._final_size(request)
        self.num_reserved -= self._final_size(request)
        return Response(token_ids, "", len(token_ids) - 1, "eos")


@dataclass
class CountedVllm:
    """Each generation loads the weights from CPU memory, and moves `offloaded_bytes` of the trainer there and back."""

    length: Length
    max_rows: int
    max_tokens: int
    offloaded_bytes: int
    tallies: list[Tally] = field(default_factory=list)

    def open(self, sampling: Any, stop: Sequence[str], demand: Demand) -> AbstractContextManager[PagedGeneration]:
        self.tallies.append(Tally(transfer_seconds=cost.vllm_seconds(SIZE, 0) + 2 * HOST_BYTE * self.offloaded_bytes))
        return nullcontext(PagedGeneration(self, self.tallies[-1]))

    def sync_weights(self) -> None:
        """`open` counts the transfer."""
