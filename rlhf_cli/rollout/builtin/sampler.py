"""Responses to prompts, by this package's own engine: a batch of rows that start, grow by a token at a time, and end.

What a response says depends on the model, its prompt, `seed` and its `sample` number, and on nothing else: not on the
batch it is in, its order, or the number of ranks (up to rounding of the logits).

Another engine comes in at one of two places:
- One that computes the same logits in another way is a Decoder: see decoder.py. `open_decoder` chooses it.
- One that samples by itself has its own `Generation`, whose responses end as in `generate`: see vllm/generation.py.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from rlhf_cli.data.sample import Response
from rlhf_cli.distributed.process import StopRequested
from rlhf_cli.distributed.ranks import gather_objects
from rlhf_cli.errors import EXIT_FAILED, RlhfError
from rlhf_cli.models.architecture import plain_model
from rlhf_cli.models.load import num_positions
from rlhf_cli.models.memory import estimate as memory
from rlhf_cli.models.memory.block_sizes import cached_layers
from rlhf_cli.models.memory.errors import is_memory_error
from rlhf_cli.models.vision.inputs import vision_of
from rlhf_cli.models.vision.probe import check_untested_model
from rlhf_cli.ops.fast_paths import fast_paths
from rlhf_cli.ops.sampling import COMPILED
from rlhf_cli.options.schema.generation import RolloutConfig, SamplingConfig
from rlhf_cli.rollout.builtin.cpu_products import fast_decoding_products
from rlhf_cli.rollout.builtin.decoder import PREFILL_TOKENS, open_decoder
from rlhf_cli.rollout.builtin.kernels import fast_decoding_attention, merged_adapters
from rlhf_cli.rollout.builtin.long_rope import with_long_rope
from rlhf_cli.rollout.builtin.rows import RunningRows
from rlhf_cli.rollout.builtin.shapes import Shape, shapes_within
from rlhf_cli.rollout.builtin.slots import MAX_SHARED_TOKENS, Slots
from rlhf_cli.rollout.generation import Demand
from rlhf_cli.rollout.request import Request, fit_request
from rlhf_cli.rollout.stops import find_stops, settled_text

# Rows of generation.batch_size=auto on a CPU: more are no faster there.
CPU_ROWS = 64
# Beyond about so many rows a GPU's step is bound by arithmetic, so more would not repay their preemption.
MAX_SHORT_ROWS = 512
# At most this fraction of the KV cache's memory goes to the logits and recurrent states of additional short rows.
LOGITS_FRACTION = 0.1
# Free GPU memory counts in this fraction of the total, so that a few bytes rarely change the batches of a resumed run.
MEMORY_UNIT = 1 / 128
# should_stop may ask a file system: once in so many looks.
LOOKS_PER_POLL = 8


class BatchLimit(int):
    """A generation.batch_size that is `auto`, but at most this number."""


class OutOfGpuMemory(RlhfError):
    """It is not a RunFailed, which stages may answer with a collective while the other ranks are still generating."""

    exit_code = EXIT_FAILED


def generate(
    model: nn.Module,
    tokenizer: Any,
    requests: Sequence[Request],
    sampling: SamplingConfig | RolloutConfig,
    stop: Sequence[str],
    seed: int,
    *,
    should_stop: Callable[[], bool] | None = None,
    wrote: Callable[[int, str], None] | None = None,
) -> list[Response]:
    """Responses in the order of requests.

    model: a causal LM, plain or with adapters, in evaluation mode with gathered weights. A text ends with the
    tokenizer's EOS, any end token of the model's generation config, a string of `stop` or sampling.stop (looked for in
    the response alone), its own max_new_tokens, or the model's last position. A prompt that leaves no position for a
    new token loses its beginning. Before sampling.min_new_tokens no token may be drawn that ends the text, by EOS or by
    completing a stop string.

    Of several ranks all call it, also those without a request: with batch_size=auto they agree on the free memory.
    wrote is called with the number of a running request and how its text begins: more of it each time, and nothing that
    an end could still take back. Raises StopRequested, as `wrote` may, and OutOfGpuMemory.
    """
    responses: dict[int, Response] = {}
    with open_slots(model, tokenizer, sampling, stop, seed, Demand(list(requests))) as slots:
        slots.submit(dict(enumerate(requests)))
        while slots.is_busy:
            if should_stop is not None and slots.num_rounds % LOOKS_PER_POLL == 0 and should_stop():
                raise StopRequested
            responses.update(slots.collect())
            if wrote is not None:
                for number, row in enumerate(slots.rows.rows):
                    wrote(row.key, settled_text(slots.rows.stops, slots.rows.sampled(number).token_ids))
    return [responses[i] for i in range(len(requests))]


@contextmanager
def open_slots(
    model: nn.Module,
    tokenizer: Any,
    sampling: SamplingConfig | RolloutConfig,
    stop: Sequence[str],
    seed: int,
    demand: Demand,
) -> Iterator[Slots]:
    """Yield a generation with room for `demand`. All ranks enter; see `generate` for the arguments."""
    assert not model.training, "dropout would make responses differ"
    base = plain_model(model)
    context_length = num_positions(base.config)
    requests = [fit_request(request, context_length) for request in demand.requests]
    num_columns = _num_columns(requests)
    refill = isinstance(sampling, RolloutConfig) and sampling.refill
    has_turns = demand.max_episodes > 0
    batch_size = BatchLimit(sys.maxsize) if sampling.batch_size == "auto" else sampling.batch_size
    wanted_rows = min(batch_size, len(requests), demand.max_episodes or batch_size)
    full_rows = wanted_rows
    if isinstance(batch_size, BatchLimit):
        full_rows = min(wanted_rows, rows_at_once(base, requests, demand.max_episodes, refill, sampling.top_p))
    refill = refill and (full_rows < len(requests) or has_turns)
    shapes = []
    if refill and full_rows < wanted_rows and fast_paths.are_on and _gains_by_reshaping(base):
        shapes = cache_shapes(base, base.dtype, full_rows, wanted_rows, num_columns, sampling.top_p)
    max_rows = shapes[0].rows if shapes else full_rows
    max_kept_tokens = full_rows * num_columns if has_turns else 0
    shape = max_rows, max((request.max_new_tokens for request in requests), default=0)
    stops = find_stops(base, tokenizer, stop, sampling.stop)
    check_untested_model(base)
    vision = vision_of(base)
    suppressed = () if vision is None else vision.reserved
    if refill:
        num_columns = memory.refilled_columns(num_columns)
    with (
        torch.no_grad(),
        fast_decoding_attention(base),
        fast_decoding_products(base),
        merged_adapters(base, full_rows, num_columns + max_kept_tokens // max(1, full_rows)),
        told_when_out_of_memory(full_rows),
    ):
        widest = shapes[-1].columns if shapes else num_columns
        rows = RunningRows(
            with_long_rope(open_decoder(base, max_rows, widest)),
            stops,
            shape,
            sampling,
            seed,
            demand.version,
            suppressed,
            hasattr(base, COMPILED),
        )
        with closing(Slots(rows, max_rows, context_length, refill, max_kept_tokens, shapes)) as slots:
            yield slots


def rows_at_once(model: Any, requests: Sequence[Request], max_episodes: int, refill: bool, top_p: float) -> int:
    """Return how many of this rank's responses fit at full length. On a GPU, all ranks call it.

    requests: of this rank, may be none; max_episodes: see `Demand`.
    """
    device = next(model.parameters()).device
    if device.type != "cuda":
        return CPU_ROWS
    free = _least_free_bytes(device)
    if not requests:
        return 0
    num_columns = _num_columns(requests)
    longest = num_columns if max_episodes else max(len(request.context) for request in requests)
    reading: tuple[int, int | None]
    if open_decoder(model, 1, num_columns).can_refill:
        reading = prefill_bytes(model, model.dtype, longest)
        if max_episodes:
            num_columns = memory.turn_columns(num_columns, refill)
            refill = False
    else:
        refill, reading = False, (memory.block_bytes(model, model.dtype, 1, longest), None)
        # Every row is padded to the longest context, and then grows.
        num_columns = longest - 1 + max(request.max_new_tokens for request in requests)
    count = min(len(requests), max_episodes or len(requests))
    room = memory.row_room(model.config, model.dtype, free, count, num_columns, refill, top_p, *reading)
    return memory.rows_at_once(room)


def _least_free_bytes(device: torch.device) -> int:
    """Return the memory that the fullest rank has for generation. All ranks call it."""
    torch.cuda.empty_cache()  # what torch holds unused counts as free, but for pieces that fit nothing else
    free, total = torch.cuda.mem_get_info(device)
    free -= int(memory.SPARE * total)
    free -= free % int(MEMORY_UNIT * total)
    return min(gather_objects(free)) if dist.is_initialized() else free


def _gains_by_reshaping(model: Any) -> bool:
    """Whether memory is what limits the rows, and the model's cache is one that can change its shape."""
    return next(model.parameters()).device.type == "cuda" and open_decoder(model, 1, 1).can_refill


def cache_shapes(
    model: Any, dtype: torch.dtype, full_rows: int, wanted_rows: int, max_length: int, top_p: float
) -> list[Shape]:
    """Return the shapes of a cache for up to `wanted_rows`, in the memory that is planned for `full_rows` with refill.

    That memory also pays for the further rows' logits and states, for prefilling preempted rows, and for rearranging
    the cache. The list is empty if fewer than `full_rows` rows of `max_length` tokens would then fit.
    """
    state_bytes = memory.cache_bytes(model.config, dtype, 1, 0)
    token_bytes = memory.cache_bytes(model.config, dtype, 1, 1) - state_bytes
    budget = token_bytes * full_rows * memory.refilled_columns(max_length)
    row_bytes = state_bytes + 2 * memory.logit_bytes(model.config, 1, top_p)  # graphs hold logits of their own
    max_rows = min(wanted_rows, MAX_SHORT_ROWS, full_rows + int(LOGITS_FRACTION * budget) // row_bytes)
    budget -= (max_rows - full_rows) * row_bytes
    per_context, _ = prefill_bytes(model, dtype, max_length)
    budget -= per_context * max(max_length, PREFILL_TOKENS["cuda"]) // max_length
    budget -= token_bytes * MAX_SHARED_TOKENS
    num_tokens = budget // (token_bytes + token_bytes // len(cached_layers(model.config)))
    shapes = shapes_within(num_tokens, max_rows, max_length)
    return shapes if shapes and shapes[-1].rows >= full_rows else []


def _num_columns(requests: Sequence[Request]) -> int:
    """Of the cache for the longest of these. The last token of a response is never read."""
    return max((len(request.prompt) - 1 + request.max_new_tokens for request in requests), default=0)


def prefill_bytes(model: Any, dtype: torch.dtype, longest: int) -> tuple[int, int]:
    """What a GPU needs to read a prompt of up to `longest` tokens, and to read many, part by part.

    Two thirds of a block's activations: five architectures held 0.53 to 0.66 of them on a simulated GPU.
    """
    needed = lambda prompts: memory.block_bytes(model, dtype, prompts, longest) * 2 // 3
    return needed(1), needed(max(1, PREFILL_TOKENS["cuda"] // longest))


@contextmanager
def told_when_out_of_memory(num_rows: int) -> Iterator[None]:
    """Inside, a GPU without memory left raises OutOfGpuMemory, which says what to set."""
    try:
        yield
    except RuntimeError as error:
        if not is_memory_error(error):
            raise
        advice = "use a smaller model or a lower generation.max_new_tokens"
        if num_rows > 1:
            advice = f"set generation.batch_size={num_rows // 2}"
        message = f"out of GPU memory while generating {num_rows} responses at a time; {advice}"
        raise OutOfGpuMemory(message) from error
