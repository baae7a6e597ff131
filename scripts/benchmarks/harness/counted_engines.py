"""Generation engines that count the work of one H100 for Llama 3.1 8B's shape, and compute nothing.

The built-in engine is the program's own, without its forward passes and its sampling. vLLM is a model of its scheduler.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import cache, partial
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest import mock

import numpy as np
import torch

from rlhf_cli.data.sample import Response
from rlhf_cli.models.load import meta_model
from rlhf_cli.models.memory import estimate as memory
from rlhf_cli.rollout.builtin import capacity, decoder, drafts, rows, sampler
from rlhf_cli.rollout.builtin.graphs import padded_rows
from rlhf_cli.rollout.builtin.steps import Drawn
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


class Script(NamedTuple):
    """The invented responses. `acceptance`: the chance that a drafted token is right; 0 for no drafts."""

    length: Length
    acceptance: float


def attention_seconds(lengths: Iterable[int]) -> float:
    """Of a forward pass over sequences of these lengths."""
    return ATTENDED_PAIR * sum(length * (length + 1) / 2 for length in lengths)


@dataclass
class Tally:
    """One rank's work in one generation. The counts are sums over steps; `cached` tokens are read from the KV cache."""

    steps: int = 0
    rows: int = 0  # computed tokens, with padding and drafts
    sampled: int = 0
    running: int = 0  # the rows that have sampled them
    drafted: int = 0
    cached: float = 0
    decoding_seconds: float = 0.0
    prefilled: int = 0
    prefill_passes: int = 0
    prefill_attention_seconds: float = 0.0
    graphs: set[object] = field(default_factory=set)
    transfer_seconds: float = 0.0

    def add_step(self, num_rows: int, num_cached: float, least_seconds: float, times: int = 1) -> None:
        self.steps += times
        self.rows += times * num_rows
        self.cached += times * num_cached
        seconds = max(least_seconds, READ_TOKEN * num_rows) + CACHE_BYTE * TOKEN_BYTES * num_cached
        self.decoding_seconds += times * seconds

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

    def __init__(self, device: str, tallies: list[Tally], script: Script):
        super().__init__()
        self.eval()
        self.device = torch.device(device)
        self.tallies = tallies
        self.script = script

    def parameters(self, recurse: bool = True) -> Iterator[Any]:
        yield self

    def forward(self, past_key_values: Any, position_ids: Any) -> None:
        """The decoder reads only this signature."""


class CountedDecoder(decoder.PagedDecoder):
    """It keeps its table of pages, and computes nothing."""

    def __init__(self, model: Shell, num_rows: int, num_columns: int, num_pages: int):
        super().__init__(Shell("cpu", model.tallies, model.script), num_rows, num_columns, num_pages, reads_pages=True)
        self.tally = model.tallies[-1]
        self.device_table = SimpleNamespace(copy_=lambda table: None)

    def _read(self, lines: Sequence[np.ndarray], cached: np.ndarray, *_: Any) -> None:
        self.tally.prefill_passes += 1
        self.tally.prefilled += len(lines) * max(map(len, lines))
        lengths = cached + [len(line) for line in lines]
        self.tally.prefill_attention_seconds += attention_seconds(lengths) - attention_seconds(cached)


class ScriptedSteps:
    """In place of `Steps`: rows end at their invented lengths, and each shape of a step is one graph."""

    device = torch.device("cuda")

    def __init__(self, decoder: CountedDecoder, stops: Any, shape: tuple[int, int], *_: Any):
        self.decoder = decoder
        self.stops = stops
        self.script = decoder.model.script
        self.padded = cache(partial(padded_rows, max_rows=shape[0]))
        self.random = np.random.default_rng(0)
        self.lengths, self.ends = np.zeros((2, 0), np.int64)

    def add(self, first: int, requests: Sequence[Request], ends: Sequence[int]) -> None:
        invented = [len(request.prompt) + self.script.length(request.sample) for request in requests]
        self.lengths = np.append(self.lengths, [len(request.context) for request in requests])
        self.ends = np.append(self.ends, np.minimum(invented, ends))

    def keep(self, order: np.ndarray) -> None:
        self.lengths = self.lengths[order]
        self.ends = self.ends[order]

    def launch(self, num_rows: int, num_tokens: int, looks_up: bool, num_steps: int) -> Callable[[], Drawn]:
        """Each drafted token is right with the script's chance, whatever came before it."""
        tally = self.decoder.tally
        right = np.minimum(self.random.geometric(1 - self.script.acceptance, (num_steps, num_rows)) - 1, num_tokens)
        after = np.minimum(self.lengths + np.minimum(right + 1, num_tokens).cumsum(0), self.ends)
        before = np.concatenate([self.lengths[None], after[:-1]])
        counts = after - before
        self.lengths = after[-1]
        num_computed = self.padded(num_rows) * num_tokens
        tally.graphs.add((num_computed, num_tokens))
        tally.sampled += int(counts.sum())
        tally.add_step(num_computed, before[counts > 0].sum() / num_steps, DECODING_STEP, num_steps)
        tally.running += int(np.count_nonzero(counts))
        tally.drafted += num_steps * num_rows * (num_tokens - 1)
        states = (after == self.ends) * (self.stops.num_open + 1)
        hits = np.minimum(right, counts) if looks_up else np.full_like(counts, -1)
        tokens = np.zeros((*counts.shape, num_tokens), np.int32)
        return lambda: Drawn(counts, states, hits, tokens, tokens)


class CountedBuiltin(BuiltinEngine):
    """It needs `stubbed_sampler`."""

    def __init__(self, script: Script):
        self.tallies: list[Tally] = []
        self.shell = Shell("cuda", self.tallies, script)
        super().__init__(self._open_shell, None, 0)

    def _open_shell(self) -> AbstractContextManager[Any]:
        self.tallies.append(Tally())
        return nullcontext(self.shell)


@cache
def _prefill_bytes(longest: int, measure: Callable[..., tuple[int, int]] = capacity.prefill_bytes) -> tuple[int, int]:
    return measure(_meta_policy(), torch.bfloat16, longest)


@cache
def _meta_policy() -> Any:
    return meta_model(LLAMA3_1_8B).to(torch.bfloat16)


@contextmanager
def stubbed_sampler(free_bytes: int, total_bytes: int) -> Iterator[None]:
    """Inside, the built-in engine accepts a `Shell`, and sizes its batches for a GPU with this much free memory."""

    def no_images(model: Any, prompts: Sequence[np.ndarray], images: Any) -> Any:
        return SimpleNamespace(images=[()] * len(prompts), shift=lambda index: 0)

    def rule_of_a_gpu(counted: CountedDecoder) -> drafts.DraftRule:
        takes_drafts = counted.model.script.acceptance > 0
        model = {"model": _meta_policy(), "device": ScriptedSteps.device}
        return drafts.DraftRule(SimpleNamespace(**model, reads_pages=takes_drafts, takes_prefixes=True))

    stubs = {
        sampler: {
            "open_decoder": CountedDecoder,
            "Steps": ScriptedSteps,
            "plain_model": lambda model: model,
            "check_untested_model": lambda model: None,
            "vision_of": lambda model: None,
            "find_stops": lambda *_: make_stops((b"a", b""), (), frozenset({1})),
            "fast_decoding_attention": nullcontext,
            "merged_adapters": lambda *_: nullcontext(),
        },
        capacity: {"open_decoder": CountedDecoder, "prefill_bytes": lambda _, __, longest: _prefill_bytes(longest)},
        decoder: {"PromptImages": no_images},
        rows: {"DraftRule": rule_of_a_gpu},
        torch.cuda: {"mem_get_info": lambda device: (free_bytes, total_bytes)},
    }
    with ExitStack() as stack:
        for module, replaced in stubs.items():
            stack.enter_context(mock.patch.multiple(module, **replaced))
        stack.enter_context(mock.patch.dict(decoder.PREFILL_TOKENS, cpu=decoder.PREFILL_TOKENS["cuda"]))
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
        self.tally.running += len(self.running)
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
