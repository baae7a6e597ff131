"""A decoding step with its sampling. All that it reads and changes is on the device, so the host need not wait.

Shapes: n rows of at most R, Q tokens of each in a step, k steps, C tokens of the longest text, V vocabulary.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from rlhf_cli.ops.fast_paths import fast_paths
from rlhf_cli.ops.sampling import COMPILED, draw_tokens, log_partition, row_keys, token_hashes
from rlhf_cli.options.schema.generation import RolloutConfig, SamplingConfig
from rlhf_cli.rollout.builtin import drafts
from rlhf_cli.rollout.builtin.cache import copy_rows, to_device
from rlhf_cli.rollout.builtin.decoder import Decoder
from rlhf_cli.rollout.builtin.graphs import Graphs, padded_rows
from rlhf_cli.rollout.request import Request
from rlhf_cli.rollout.stops import Stops, state_after

CHECKED_LOGITS = 64  # of each token, by which a graph is compared with its step


class Drawn(NamedTuple):
    """What some steps have sampled: in each, a row's first `counts` (k, n) of `tokens` and `logprobs` (k, n, Q).

    Attributes:
        states: Of `Stops` after each step, (k, n).
        hits: How many of the sampled tokens a draft had foreseen, (k, n); -1 if none was looked up.
    """

    counts: np.ndarray
    states: np.ndarray
    hits: np.ndarray
    tokens: np.ndarray
    logprobs: np.ndarray


class Steps:
    """The texts of the decoder's rows. A row that has ended stays as it is, like one of padding, until it is removed.

    Args:
        shape: (R, C).
        suppressed: Tokens that are never sampled, and that have no part in the log-probabilities.
    """

    def __init__(
        self,
        decoder: Decoder,
        stops: Stops,
        shape: tuple[int, int],
        sampling: SamplingConfig | RolloutConfig,
        seed: int,
        has_logprobs: bool,
        suppressed: Sequence[int] = (),
    ):
        self.decoder = decoder
        self.stops = stops
        self.sampling = sampling
        self.min_new_tokens = sampling.min_new_tokens if isinstance(sampling, RolloutConfig) else 0
        self.seed = seed
        self.has_logprobs = has_logprobs
        self.suppressed = suppressed
        self.compiled = hasattr(decoder.model, COMPILED)
        self.device = device = decoder.device
        self.table = torch.from_numpy(stops.table).to(device)
        self.hashes = token_hashes(self.table.shape[1], device)
        self.max_rows, num_columns = shape
        self.text = torch.zeros(self.max_rows, num_columns + drafts.MAX_TOKENS, dtype=torch.int32, device=device)
        self.keys = self.text.new_zeros(*self.text.shape, 2)  # of the noise for the token after each position
        # Of each row: its length, its stop state, and the lengths from which it may end and at which it must.
        self.counters = torch.ones(self.max_rows, 4, dtype=torch.int64, device=device)
        self.graphs = None
        if decoder.reads_pages and device.type == "cuda" and fast_paths.are_on:
            changed = [self.counters, self.text]
            self.graphs = Graphs(decoder.model, lambda: changed + decoder.states())

    def add(self, first: int, requests: Sequence[Request], ends: Sequence[int]) -> None:
        """Set the rows from `first` on. They end at these lengths at the latest."""
        text = np.zeros((len(requests), self.text.shape[1]), np.int32)
        keys = np.zeros((*text.shape, 2), np.int32)
        counters = []
        for row, (request, end) in enumerate(zip(requests, ends, strict=True)):
            context = request.context
            text[row, : len(context)] = context
            places = np.arange(len(context), end) - len(request.prompt)
            samples = np.full(len(places), request.sample, np.uint64)
            keys[row, len(context) - 1 : end - 1] = row_keys(self.seed, samples, places)
            state, _ = state_after(self.stops, request.begun.token_ids)
            counters.append((len(context), state, len(request.prompt) + self.min_new_tokens, end))
        for tensor, array in ((self.text, text), (self.keys, keys), (self.counters, np.array(counters))):
            tensor[first : first + len(requests)] = to_device(array, self.device)

    def keep(self, order: np.ndarray) -> None:
        """As `Decoder.keep`."""
        copy_rows([self.text, self.keys, self.counters], np.arange(len(order)), order)
        self.counters[len(order) :].fill_(1)  # a length that is its own end

    def padded(self, num_rows: int) -> int:
        """The rows that a step computes."""
        return padded_rows(num_rows, self.max_rows) if self.graphs and self.graphs.is_on else num_rows

    def launch(self, num_rows: int, num_tokens: int, looks_up: bool, num_steps: int) -> Callable[[], Drawn]:
        """Queue steps that read `num_tokens` of each row. The function that is returned waits for them."""
        shape = self.padded(num_rows), num_tokens
        step = partial(self._step, *shape, looks_up)
        results = [self.graphs.run(shape, step) if self.graphs else step()[0] for _ in range(num_steps)]
        on_host = torch.stack(results).to("cpu", non_blocking=True)
        is_copied = torch.cuda.current_stream().record_event() if self.device.type == "cuda" else None

        def wait() -> Drawn:
            if is_copied is not None:
                is_copied.synchronize()
            numbers, logprobs = np.split(on_host.numpy()[:, :num_rows], [3 + num_tokens], axis=2)
            numbers = numbers.astype(np.int64)
            return Drawn(numbers[..., 0], numbers[..., 1], numbers[..., 2], numbers[..., 3:], logprobs)

        return wait

    def _step(self, num_rows: int, num_tokens: int, looks_up: bool) -> tuple[Tensor, Tensor]:
        """Read each row's last token and its draft, and append the samples up to the first that the draft missed.

        Returns:
            The fields of `Drawn` side by side, (n, 3 + 2Q), and some logits.
        """
        text = self.text[:num_rows]
        lengths, state, earliest, end = self.counters[:num_rows].split(1, dim=1)
        next_places = lengths + torch.arange(num_tokens, device=self.device)
        tokens = text.gather(1, lengths - 1).long()
        states = [state]  # before each sampled token, if the draft is right
        if looks_up:
            draft = drafts.look_up(text, lengths, num_tokens).clamp(max=len(self.hashes) - 1).long()
            tokens = torch.cat([tokens, draft[:, :-1]], 1)
            for place in range(num_tokens - 1):
                states.append(self.table[states[-1], draft[:, place, None]].long())
        before = torch.cat(states, 1)
        is_open = (before < self.stops.num_open) & (next_places < end)
        logits = self.decoder.step(tokens, (next_places - 1).where(is_open, -1)).flatten(0, 1)
        some_logits = logits[:, :CHECKED_LOGITS].where(is_open.view(-1, 1), 0)
        keys = self.keys[:num_rows].gather(1, (next_places - 1)[..., None].expand(-1, -1, 2))
        drawn, logprobs = self._sample(logits, keys.flatten(0, 1), before.flatten(), (next_places < earliest).flatten())
        drawn = drawn.view_as(tokens)
        is_open[:, 1:] &= drawn[:, :-1] == tokens[:, 1:]
        is_taken = is_open.cumprod(1)
        count = is_taken.sum(1, keepdim=True)
        hits = (is_taken * (drawn == draft)).sum(1, keepdim=True) if looks_up else torch.full_like(count, -1)
        state.copy_(torch.cat([state, self.table[before, drawn].long()], 1).gather(1, count))
        text.scatter_(1, next_places, drawn.int())
        lengths += count
        numbers = torch.cat([count, state, hits, drawn], 1)
        return torch.cat([numbers.double(), logprobs.view_as(drawn).double()], 1), some_logits

    def _sample(self, logits: Tensor, keys: Tensor, states: Tensor, is_early: Tensor) -> tuple[Tensor, Tensor]:
        """A token and its log-probability for each row of logits, which are changed."""
        for token in self.suppressed:
            logits[:, token].fill_(-torch.inf)
        # Before any filter, as in the trainer, so that the ratio of the two shows only the change of weights.
        log_total = log_partition(logits, self.sampling.temperature, self.compiled) if self.has_logprobs else 0
        if self.min_new_tokens:
            ends = self.table.index_select(0, states) >= self.stops.num_open  # also those that complete a stop string
            logits.masked_fill_(ends & is_early[:, None], -torch.inf)
        tokens = draw_tokens(logits, keys, self.hashes, self.sampling, self.compiled)
        return tokens, logits.gather(1, tokens[:, None])[:, 0] - log_total
