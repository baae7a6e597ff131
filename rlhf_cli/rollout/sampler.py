"""Responses to prompts, by this package's own engine: a batch of rows that start, grow by a token at a time, and end.

What a response says depends on the model, its prompt, `seed` and its `sample` number, and on nothing else: not on the
batch it is in, its order, or the number of ranks (up to rounding of the logits).

Another engine comes in at one of two places:
- One that computes the same logits in another way is a Decoder: prefill, step, keep. `open_decoder` chooses it.
- One that samples by itself returns a Response for each request, in their order, that ends where the docstring of
  `generate` says, with the log-probabilities of the distribution that it drew from (without them ppo cannot correct for
  the engine), calls `ended` for each, and polls `should_stop`: see vllm.py.

Shapes: R requests, P tokens of a prompt, T of a response, L of the longest, n running rows, k steps, V vocabulary.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn

from rlhf_cli.errors import RunFailed
from rlhf_cli.models import memory
from rlhf_cli.models.architecture import plain_model
from rlhf_cli.models.load import num_positions
from rlhf_cli.models.policy import Policy as Policy
from rlhf_cli.models.policy import open_policy as open_policy
from rlhf_cli.models.policy import open_tokenizer as open_tokenizer
from rlhf_cli.ops.sampling import draw_tokens, row_keys, token_hashes
from rlhf_cli.rollout.decoder import PREFILL_TOKENS, Decoder, open_decoder
from rlhf_cli.rollout.kernels import fast_decoding_attention, merged_adapters
from rlhf_cli.rollout.request import Request as Request
from rlhf_cli.rollout.request import Response as Response
from rlhf_cli.rollout.stops import Stops, settled_text
from rlhf_cli.rollout.stops import find_stops as find_stops
from rlhf_cli.rollout.stops import make_response as make_response
from rlhf_cli.runtime.distributed import gather_objects
from rlhf_cli.runtime.process import StopRequested
from rlhf_cli.schema.generation import RolloutConfig, SamplingConfig

# Steps between two looks at which rows have ended, by device. A GPU's program has to wait at each look; a row that has
# ended runs on in vain for half of them on average. A CPU computes in step with the program anyway.
STEPS_PER_LOOK = {"cpu": 1, "cuda": 4}
# Rows of generation.batch_size=auto on a CPU: more are no faster there.
CPU_ROWS = 64
# should_stop may ask a file system: once in so many looks.
LOOKS_PER_POLL = 8
# With refilling, new rows begin once this share of the batch is free: reading one prompt at a time wastes passes.
REFILL_SHARE = 0.125


@torch.no_grad()
def generate(
    model: nn.Module,
    tokenizer: Any,
    requests: Sequence[Request],
    sampling: SamplingConfig | RolloutConfig,
    stop: Sequence[str],
    seed: int,
    *,
    ended: Callable[[int, Response], None] | None = None,
    should_stop: Callable[[], bool] | None = None,
    wrote: Callable[[int, str], None] | None = None,
) -> list[Response]:
    """Responses in the order of requests.

    model: a causal LM, plain or with adapters, in evaluation mode with gathered weights. A text ends with the
    tokenizer's EOS, any end token of the model's generation config, a string of `stop` or sampling.stop (looked for in
    the response alone), its own max_new_tokens, or the model's last position. A prompt that leaves no position for a
    new token loses its beginning. Before sampling.min_new_tokens no token may be drawn that ends the text, by EOS or by
    completing a stop string.

    Of several ranks all call it, also those without a request: with batch_size=auto they agree on a number of rows.
    ended is called with the number of a request and its response as soon as there is one; wrote, while it is being
    written, with how its text begins: more of it each time, and nothing that an end could still take back. Raises
    StopRequested, as `wrote` may, and RunFailed when a GPU has no memory left.
    """
    assert not model.training, "dropout would make responses differ"
    base = plain_model(model)
    prompts, limits = fit_requests(base, requests)
    num_columns = int((limits + [len(prompt) - 1 for prompt in prompts]).max(initial=0))
    refill = isinstance(sampling, RolloutConfig) and sampling.refill
    batch_size = sampling.batch_size
    if batch_size == "auto":
        batch_size = rows_at_once(base, prompts, num_columns, refill, sampling.top_p)
    if not requests:
        return []
    max_rows = min(batch_size, len(requests))
    refill = refill and max_rows < len(requests)
    stops = find_stops(base, tokenizer, (*stop, *sampling.stop))
    waiting = starting_order(prompts, limits)
    responses: dict[int, Response] = {}
    looks = 0
    if refill:
        num_columns = memory.refilled_columns(num_columns)
    with (
        fast_decoding_attention(base),
        merged_adapters(base, max_rows, num_columns),
        told_when_out_of_memory(max_rows),
    ):
        decoder = open_decoder(base, max_rows, num_columns)
        samples = np.array([request.sample for request in requests], np.uint64)
        rows = RunningRows(decoder, stops, prompts, limits, samples, sampling, seed)
        while waiting or len(rows.requests):
            free = max_rows - len(rows.requests)
            if waiting and (free == max_rows or (refill and decoder.can_refill and free >= REFILL_SHARE * max_rows)):
                rows.start(waiting[:free])
                waiting = waiting[free:]
            if should_stop is not None and looks % LOOKS_PER_POLL == 0 and should_stop():
                raise StopRequested
            looks += 1
            for request, response in rows.advance():
                responses[request] = response
                if ended is not None:
                    ended(request, response)
            if wrote is not None:
                for request, length in zip(rows.requests.tolist(), rows.written.tolist(), strict=True):
                    wrote(request, settled_text(stops, rows.token_ids[request, :length]))
    return [responses[i] for i in range(len(requests))]


def fit_requests(base: Any, requests: Sequence[Request]) -> tuple[list[np.ndarray], np.ndarray]:
    """Prompts (P,) and the longest responses to them (R,), as the positions of a causal LM allow."""
    longest = num_positions(base.config)
    prompts = [request.prompt[-(longest - 1) :] for request in requests]
    assert all(len(prompt) for prompt in prompts)
    limits = [min(r.max_new_tokens, longest - len(p)) for r, p in zip(requests, prompts, strict=True)]
    return prompts, np.array(limits, np.int64)


def rows_at_once(model: Any, prompts: Sequence[np.ndarray], num_columns: int, refill: bool, top_p: float) -> int:
    """What generation.batch_size=auto stands for, the same on every rank; all of them call it, on a GPU.

    prompts: of this rank, may be none; num_columns: longest prompt with its response.
    """
    device = next(model.parameters()).device
    if device.type != "cuda":
        return CPU_ROWS
    room = memory.RowRoom(0, sys.maxsize, sys.maxsize)
    if prompts:
        torch.cuda.empty_cache()  # what torch holds unused counts as free, but for pieces that fit nothing else
        free, total = torch.cuda.mem_get_info(device)
        free -= int(memory.SPARE * total)
        longest = max(len(prompt) for prompt in prompts)
        if open_decoder(model, 1, num_columns).can_refill:
            reading = prefill_bytes(model, model.dtype, longest)
        else:
            refill, reading = False, (memory.block_bytes(model, model.dtype, 1, longest), None)
        room = memory.row_room(model.config, model.dtype, free, len(prompts), num_columns, refill, top_p, *reading)
    return memory.rows_at_once(gather_objects(room) if dist.is_initialized() else [room])


def prefill_bytes(model: Any, dtype: torch.dtype, longest: int) -> tuple[int, int | None]:
    """What a GPU needs to read a prompt of up to `longest` tokens, and to read many, part by part.

    Two thirds of a block's activations: five architectures held 0.53 to 0.66 of them on a simulated GPU.
    """
    needed = lambda prompts: memory.block_bytes(model, dtype, prompts, longest) * 2 // 3
    return needed(1), needed(max(1, PREFILL_TOKENS["cuda"] // longest))


@contextmanager
def told_when_out_of_memory(num_rows: int) -> Iterator[None]:
    """Inside, a GPU without memory left raises RunFailed, which says what to set."""
    try:
        yield
    except torch.OutOfMemoryError as error:
        advice = "use a smaller model or a lower generation.max_new_tokens"
        if num_rows > 1:
            advice = f"set generation.batch_size={num_rows // 2}"
        raise RunFailed(f"out of GPU memory while generating {num_rows} responses at a time; {advice}") from error


def starting_order(prompts: Sequence[np.ndarray], limits: np.ndarray) -> list[int]:
    """Requests in the order in which they begin: the longest first, so that rows of a batch have similar lengths and
    few are left over at the end; equal prompts next to each other."""
    groups: dict[bytes, list[int]] = {}
    for i, prompt in enumerate(prompts):
        groups.setdefault(prompt.tobytes(), []).append(i)
    expected = lambda group: (-int(limits[group].max()), -len(prompts[group[0]]))
    return [i for group in sorted(groups.values(), key=expected) for i in sorted(group, key=lambda i: -limits[i])]


class RunningRows:
    """The rows that are running, and what they have written. limits, samples: (R,), of all requests."""

    def __init__(
        self,
        decoder: Decoder,
        stops: Stops,
        prompts: Sequence[np.ndarray],
        limits: np.ndarray,
        samples: np.ndarray,
        sampling: SamplingConfig | RolloutConfig,
        seed: int,
    ):
        self.decoder, self.stops, self.prompts, self.limits, self.samples = decoder, stops, prompts, limits, samples
        self.sampling = sampling
        self.min_new_tokens = sampling.min_new_tokens if isinstance(sampling, RolloutConfig) else 0
        self.seed = seed
        device = decoder.device
        self.table = torch.from_numpy(stops.table).to(device)
        self.hashes = token_hashes(self.table.shape[1], device)
        self.steps_per_look = STEPS_PER_LOOK.get(device.type, 1)
        self.token_ids = np.zeros((len(prompts), int(limits.max())), np.int32)  # (R, L) of all responses
        self.requests, self.written = np.zeros((2, 0), np.int64)  # (n,) whose row it is, how many tokens it has
        self.tokens = self.states = torch.zeros(0, dtype=torch.int64, device=device)  # (n,) newest token, stop state

    def start(self, requests: list[int]) -> None:
        """New rows for these requests."""
        self.decoder.prefill([self.prompts[i] for i in requests])
        last = torch.tensor([int(self.prompts[i][-1]) for i in requests], device=self.tokens.device)
        self.tokens = torch.cat([self.tokens, last])
        self.states = torch.cat([self.states, torch.zeros_like(last)])
        self.requests = np.concatenate([self.requests, np.array(requests, np.int64)])
        self.written = np.concatenate([self.written, np.zeros(len(requests), np.int64)])

    def advance(self) -> list[tuple[int, Response]]:
        """Some more tokens for every row; those that have ended leave. Returns their requests and responses."""
        steps = min(self.steps_per_look, int((self.limits[self.requests] - self.written).min()))
        tokens, states = self._sample(steps)
        self.token_ids[self.requests[:, None], self.written[:, None] + np.arange(steps)] = tokens.T
        is_open = states < self.stops.num_open  # (k, n), False from the end on
        ended = ~is_open[-1] | (self.written + steps == self.limits[self.requests])
        found = []
        for row in np.flatnonzero(ended).tolist():
            length = int(self.written[row]) + min(int(is_open[:, row].sum()) + 1, steps)
            request = int(self.requests[row])
            token_ids = self.token_ids[request, :length].copy()
            found.append((request, make_response(self.stops, token_ids, int(states[-1, row]))))
        self.written += steps
        if found:
            self._keep(np.flatnonzero(~ended))
        return found

    def _sample(self, steps: int) -> tuple[np.ndarray, np.ndarray]:
        """Tokens and stop states (k, n) of the next steps."""
        device = self.tokens.device
        positions = (self.written + np.arange(steps)[:, None]).ravel()  # step by step
        keys = row_keys(self.seed, np.tile(self.samples[self.requests], steps), positions)
        drawn: list[Tensor] = []
        for step, step_keys in enumerate(torch.from_numpy(keys).to(device).split(len(self.requests))):
            logits = self.decoder.step(self.tokens)
            too_early = self.written + step < self.min_new_tokens
            if too_early.any():
                ends = self.table[self.states] >= self.stops.num_open  # (n, V), also those that complete a stop string
                logits.masked_fill_(ends & torch.from_numpy(too_early).to(device)[:, None], float("-inf"))
            self.tokens = draw_tokens(logits, step_keys, self.hashes, self.sampling)
            self.states = self.table[self.states, self.tokens].long()
            drawn += [self.tokens, self.states]
        host = torch.stack(drawn).cpu().numpy().reshape(steps, 2, len(self.requests))
        return host[:, 0], host[:, 1]

    def _keep(self, running: np.ndarray) -> None:
        """Rows that go on; the last ones take the places of those that left, so that little is moved."""
        count = len(running)
        order = np.arange(count)
        order[np.setdiff1d(order, running)] = running[running >= count]
        self.decoder.keep(order)
        rows = torch.from_numpy(order).to(self.tokens.device)
        self.tokens, self.states = self.tokens[rows], self.states[rows]
        self.requests, self.written = self.requests[order], self.written[order]
