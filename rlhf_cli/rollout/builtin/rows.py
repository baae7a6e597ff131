"""The rows that the built-in engine is decoding, and the tokens that they have sampled.

Shapes: n running rows of at most R, k steps, L tokens of the longest response, V vocabulary.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from rlhf_cli.ops.fast_paths import fast_paths
from rlhf_cli.ops.sampling import draw_tokens, log_partition, row_keys, token_hashes
from rlhf_cli.options.schema.generation import RolloutConfig, SamplingConfig
from rlhf_cli.rollout.builtin.decoder import Decoder
from rlhf_cli.rollout.request import Request, Sampled
from rlhf_cli.rollout.stops import Stops, state_after

# Steps between two looks at which rows have ended, by device. A GPU's program has to wait at each look; a row that has
# ended runs on in vain for half of them on average. A CPU computes in step with the program anyway.
STEPS_PER_LOOK = {"cpu": 1, "cuda": 4}


class Row(NamedTuple):
    """A request, fitted to the model's context length."""

    key: int
    request: Request


class RunningRows:
    """The decoder's rows, in its order.

    Args:
        version: See `Demand`. Without it no log-probabilities are computed.
        suppressed: Tokens that are never sampled, and that have no part in the log-probabilities.
        compiled: Sample with the compiled kernels. They run outside the decoder's CUDA graphs.
    """

    def __init__(
        self,
        decoder: Decoder,
        stops: Stops,
        shape: tuple[int, int],
        sampling: SamplingConfig | RolloutConfig,
        seed: int,
        version: int | None,
        suppressed: Sequence[int] = (),
        compiled: bool = False,
    ):
        self.decoder = decoder
        self.stops = stops
        self.sampling = sampling
        self.min_new_tokens = sampling.min_new_tokens if isinstance(sampling, RolloutConfig) else 0
        self.seed = seed
        self.version = version
        self.suppressed = suppressed
        self.compiled = compiled
        device = decoder.device
        self.table = torch.from_numpy(stops.table).to(device)
        self.hashes = token_hashes(self.table.shape[1], device)
        self.steps_per_look = STEPS_PER_LOOK.get(device.type, 1) if fast_paths.are_on else 1
        self.rows: list[Row] = []
        self.token_ids = np.zeros(shape, np.int32)  # (R, L)
        self.logprobs = np.zeros(shape, np.float32)
        self.lengths = np.zeros(0, np.int64)  # (n,) sampled tokens, with those that a request began with
        self.tokens = torch.zeros(0, dtype=torch.int64, device=device)  # (n,) the newest
        self.states = torch.zeros_like(self.tokens)  # (n,) of `stops`

    def __len__(self) -> int:
        return len(self.rows)

    def add(self, rows: Sequence[Row]) -> None:
        """Append rows whose contexts the decoder has just read."""
        begun = [row.request.begun.token_ids for row in rows]
        last = [int(row.request.context[-1]) for row in rows]
        states = [state_after(self.stops, token_ids)[0] for token_ids in begun]
        self.tokens = torch.cat([self.tokens, torch.tensor(last, device=self.tokens.device)])
        self.states = torch.cat([self.states, torch.tensor(states, device=self.states.device)])
        self.lengths = np.concatenate([self.lengths, np.array([len(token_ids) for token_ids in begun], np.int64)])
        self.rows += rows

    def sampled(self, row: int) -> Sampled:
        """All tokens of a row's response so far."""
        begun = self.rows[row].request.begun
        new = slice(len(begun.token_ids), self.lengths[row])
        return begun.extended(self.token_ids[row, new], self.logprobs[row, new], self.version)

    def advance(self) -> tuple[int, dict[int, int]]:
        """Sample more tokens for every row.

        Returns:
            The number of steps, and the stop state of each row that has ended. Those must be removed next.
        """
        limits = np.array([row.request.max_new_tokens for row in self.rows])
        steps = min(self.steps_per_look, int((limits - self.lengths).min()))
        tokens, states, logprobs = self._sample(steps)
        places = np.arange(len(self))[:, None], self.lengths[:, None] + np.arange(steps)
        self.token_ids[places] = tokens.T
        self.logprobs[places] = logprobs.T
        is_open = states < self.stops.num_open  # (k, n), False from the end on
        self.lengths += np.minimum(is_open.sum(0) + 1, steps)
        ended = ~is_open[-1] | (self.lengths == limits)
        return steps, {row: int(states[-1, row]) for row in np.flatnonzero(ended).tolist()}

    def remove(self, ended: Sequence[int]) -> None:
        """The last rows take the places of those that leave, so that little is moved."""
        running = np.setdiff1d(np.arange(len(self)), ended)
        count = len(running)
        order = np.arange(count)
        holes = np.setdiff1d(order, running)
        order[holes] = running[running >= count]
        self.decoder.keep(order)
        on_device = torch.from_numpy(order).to(self.tokens.device)
        self.tokens = self.tokens[on_device]
        self.states = self.states[on_device]
        self.token_ids[holes] = self.token_ids[order[holes]]
        self.logprobs[holes] = self.logprobs[order[holes]]
        self.lengths = self.lengths[order]
        self.rows = [self.rows[row] for row in order.tolist()]

    def _sample(self, steps: int) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Tokens, stop states and log-probabilities (k, n) of the next steps."""
        device = self.tokens.device
        temperature = self.sampling.temperature
        positions = (self.lengths + np.arange(steps)[:, None]).ravel()  # step by step
        samples = np.array([row.request.sample for row in self.rows], np.uint64)
        keys = row_keys(self.seed, np.tile(samples, steps), positions)
        drawn: list[Tensor] = []
        logprobs: list[Tensor] = []
        for step, step_keys in enumerate(torch.from_numpy(keys).to(device).split(len(self))):
            logits = self.decoder.step(self.tokens)
            for token in self.suppressed:
                logits[:, token] = float("-inf")
            # Before any filter, as in the trainer, so that the ratio of the two shows only the change of weights.
            log_total = None if self.version is None else log_partition(logits, temperature, self.compiled)
            too_early = self.lengths + step < self.min_new_tokens
            if too_early.any():
                ends = self.table[self.states] >= self.stops.num_open  # (n, V), also those that complete a stop string
                logits.masked_fill_(ends & torch.from_numpy(too_early).to(device)[:, None], float("-inf"))
            self.tokens = draw_tokens(logits, step_keys, self.hashes, self.sampling, self.compiled)
            self.states = self.table[self.states, self.tokens].long()
            drawn += [self.tokens, self.states]
            if log_total is not None:
                logprobs.append(logits.gather(1, self.tokens[:, None])[:, 0] - log_total)
        host = torch.stack(drawn).cpu().numpy().reshape(steps, 2, len(self))
        return host[:, 0], host[:, 1], torch.stack(logprobs).cpu().numpy() if logprobs else np.zeros(host[:, 0].shape)
