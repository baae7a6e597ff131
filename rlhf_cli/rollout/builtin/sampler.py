"""Responses to prompts, by this package's own engine: a batch of rows that start, grow, and end.

What a response says depends on the model, its prompt, `seed` and its `sample` number, and on nothing else: not on the
batch it is in, its order, or the number of ranks (up to rounding of the logits).
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from typing import Any

import torch
from torch import nn

from rlhf_cli.data.sample import Response
from rlhf_cli.errors import EXIT_FAILED, RlhfError
from rlhf_cli.models.architecture import plain_model
from rlhf_cli.models.load import num_positions
from rlhf_cli.models.memory.errors import is_memory_error
from rlhf_cli.models.vision.inputs import vision_of
from rlhf_cli.models.vision.probe import check_untested_model
from rlhf_cli.options.schema.generation import RolloutConfig, SamplingConfig
from rlhf_cli.rollout.builtin.capacity import CPU_ROWS, automatic_capacity, num_columns, within_kernel_limits
from rlhf_cli.rollout.builtin.decoder import open_decoder
from rlhf_cli.rollout.builtin.kernels import fast_decoding_attention, merged_adapters
from rlhf_cli.rollout.builtin.rows import RunningRows
from rlhf_cli.rollout.builtin.slots import Slots
from rlhf_cli.rollout.builtin.steps import Steps
from rlhf_cli.rollout.generation import Demand
from rlhf_cli.rollout.request import Request, fit_request
from rlhf_cli.rollout.stops import find_stops, settled_text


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
    wrote: Callable[[int, str], None] | None = None,
) -> list[Response]:
    """Responses in the order of requests.

    model: a causal LM, plain or with adapters, in evaluation mode with gathered weights. A text ends with the
    tokenizer's EOS, any end token of the model's generation config, a string of `stop` or sampling.stop (looked for in
    the response alone), its own max_new_tokens, or the model's last position. A prompt that leaves no position for a
    new token loses its beginning. Before sampling.min_new_tokens no token may be drawn that ends the text, by EOS or by
    completing a stop string.

    Of several ranks all call it, also those without a request: on GPUs they agree on the free memory.
    wrote is called with the number of a running request and how its text begins: more of it each time, and nothing that
    an end could still take back. Raises OutOfGpuMemory.
    """
    responses: dict[int, Response] = {}
    with open_slots(model, tokenizer, sampling, stop, seed, Demand(list(requests))) as slots:
        slots.submit(dict(enumerate(requests)))
        while slots.is_busy:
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
    refill = isinstance(sampling, RolloutConfig) and sampling.refill
    has_turns = demand.max_episodes > 0
    most_rows = CPU_ROWS if next(base.parameters()).device.type == "cpu" else sys.maxsize
    batch_size = most_rows if sampling.batch_size == "auto" else sampling.batch_size
    wanted_rows = min(batch_size, len(requests), demand.max_episodes or batch_size)
    stops = find_stops(base, tokenizer, stop, sampling.stop)
    check_untested_model(base)
    vision = vision_of(base)
    suppressed = () if vision is None else vision.reserved
    with torch.no_grad(), fast_decoding_attention(base):
        capacity = automatic_capacity(base, wanted_rows, requests, has_turns, refill, sampling.top_p)
        max_rows, num_pages = within_kernel_limits(capacity, base.config)
        columns = num_columns(requests)
        longest_response = max((request.max_new_tokens for request in requests), default=0)
        with merged_adapters(base, max_rows, num_pages), told_when_out_of_memory(max_rows):
            decoder = open_decoder(base, max_rows, columns, num_pages)
            has_logprobs = demand.version is not None
            steps = Steps(decoder, stops, (max_rows, columns + 1), sampling, seed, has_logprobs, suppressed)
            rows = RunningRows(steps, (max_rows, longest_response), demand.version)
            max_kept_pages = num_pages // 2 if has_turns else 0  # see `paged_columns`
            slots = Slots(rows, max_rows, context_length, refill, max_kept_pages)
            del decoder, steps, rows  # so that closing the slots frees the cache
            with closing(slots):
                yield slots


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
