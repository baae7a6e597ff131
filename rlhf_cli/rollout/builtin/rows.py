"""The host's view of the rows that the built-in engine is decoding, and of the tokens that they have sampled.

Shapes: n running rows of at most R, C tokens of the longest text.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from rlhf_cli.ops.fast_paths import fast_paths
from rlhf_cli.rollout.builtin.drafts import MAX_TOKENS, DraftRule
from rlhf_cli.rollout.builtin.steps import Drawn, Steps
from rlhf_cli.rollout.generation import Counts
from rlhf_cli.rollout.request import Request, Sampled

# By device: the steps of a round, and the rounds that are queued while the host reads an earlier one.
STEPS_PER_ROUND = {"cpu": 1, "cuda": 4}
ROUNDS_AHEAD = {"cpu": 0, "cuda": 1}


class Row(NamedTuple):
    """A request, fitted to the model's context length.

    Attributes:
        end: The length of its text at which it leaves the decoder, finished or to be read again.
        group: Equal for rows whose prompts have the same keys and values.
    """

    key: int
    request: Request
    length: int
    end: int
    group: tuple[object, int]


class RunningRows:
    """The decoder's rows, in its order. The device may be ahead; what it has sampled for a removed row is dropped.

    Args:
        shape: R, and the tokens of the longest response.
        version: See `Demand`.
    """

    def __init__(self, steps: Steps, shape: tuple[int, int], version: int | None):
        self.steps = steps
        self.decoder = steps.decoder
        self.stops = steps.stops
        self.version = version
        self.rule = DraftRule(self.decoder)
        self.num_steps = STEPS_PER_ROUND.get(steps.device.type, 1) if fast_paths.are_on else 1
        self.num_ahead = ROUNDS_AHEAD.get(steps.device.type, 0) if fast_paths.are_on else 0
        # The most tokens by which a row on the device can be ahead after the next round.
        self.lead = (1 + self.num_ahead) * self.num_steps * (MAX_TOKENS if self.rule.cheap_tokens else 1)
        self.rows: list[Row] = []
        self.token_ids = np.zeros((shape[0], shape[1] + MAX_TOKENS), np.int32)  # since each row has started
        self.logprobs = np.zeros(self.token_ids.shape, np.float32)
        self.starts, self.lengths, self.ends = np.zeros((3, 0), np.int64)  # (n,) of their texts
        # Each queued round, with the place that each row has in it; -1 for one that has started since.
        self._queued: list[tuple[Callable[[], Drawn], np.ndarray]] = []

    def __len__(self) -> int:
        return len(self.rows)

    def add(self, rows: Sequence[Row]) -> None:
        """Append rows whose contexts the decoder has just read."""
        lengths, ends = [row.length for row in rows], [row.end for row in rows]
        self.steps.add(len(self), [row.request for row in rows], ends)
        self.starts = np.append(self.starts, lengths)
        self.lengths = np.append(self.lengths, lengths)
        self.ends = np.append(self.ends, ends)
        self._queued = [(wait, np.append(places, [-1] * len(rows))) for wait, places in self._queued]
        self.rows += rows

    def sampled(self, row: int) -> Sampled:
        """All tokens of a row's response so far."""
        new = slice(self.lengths[row] - self.starts[row])
        return self.rows[row].request.begun.extended(self.token_ids[row, new], self.logprobs[row, new], self.version)

    def cached_after(self, num_tokens: int) -> np.ndarray:
        """The tokens in each row's cache after so many more. The last token of a text is never read."""
        return np.minimum(self.lengths + num_tokens, self.ends) - 1

    def advance(self, counts: Counts) -> dict[int, int]:
        """Queue a round of steps, and read one. Returns the stop state of each row that has ended; remove them next."""
        self.decoder.reserve(self.cached_after(self.lead))
        size = self.steps.padded(len(self))
        wait = self.steps.launch(len(self), self.rule.num_tokens(size), self.rule.applies_to(size), self.num_steps)
        self._queued.append((wait, np.arange(len(self))))
        if len(self._queued) <= self.num_ahead:
            return {}
        wait, places = self._queued.pop(0)
        rows = np.flatnonzero(places >= 0)
        drawn = Drawn._make(field.take(places[rows], 1) for field in wait())
        offsets = (self.lengths - self.starts)[rows] + drawn.counts.cumsum(0) - drawn.counts
        step, number, place = np.nonzero(np.arange(drawn.tokens.shape[2]) < drawn.counts[..., None])
        targets = rows[number], offsets[step, number] + place
        self.token_ids[targets] = drawn.tokens[step, number, place]
        self.logprobs[targets] = drawn.logprobs[step, number, place]
        self.lengths[rows] += drawn.counts.sum(0)
        counts.sampled += len(step)
        counts.sampling_slots += int(np.count_nonzero(drawn.counts))
        if (drawn.hits >= 0).all():
            self.rule.hits += int(drawn.hits.sum())
            self.rule.guesses += len(step)
        has_ended = (drawn.states[-1] >= self.stops.num_open) | (self.lengths[rows] >= self.ends[rows])
        return dict(zip(rows[has_ended].tolist(), drawn.states[-1, has_ended].tolist(), strict=True))

    def remove(self, leaving: Sequence[int]) -> None:
        """The last rows take the places of those that leave, so that little is moved."""
        order = np.arange(len(self) - len(leaving))
        holes = [row for row in leaving if row < len(order)]
        order[holes] = sorted(set(range(len(order), len(self))).difference(leaving))
        self.decoder.keep(order)
        self.steps.keep(order)
        self.token_ids[holes] = self.token_ids[order[holes]]
        self.logprobs[holes] = self.logprobs[order[holes]]
        self.starts, self.lengths, self.ends = self.starts[order], self.lengths[order], self.ends[order]
        self._queued = [(wait, places[order]) for wait, places in self._queued]
        self.rows = [self.rows[row] for row in order.tolist()]
