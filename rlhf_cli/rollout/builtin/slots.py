"""The built-in engine's scheduler: which requests get the decoder's rows, and what stays cached between turns."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from rlhf_cli.data.sample import Response
from rlhf_cli.rollout.builtin.cache import Prefix
from rlhf_cli.rollout.builtin.decoder import GraphDecoder, InPlaceDecoder
from rlhf_cli.rollout.builtin.rows import Row, RunningRows
from rlhf_cli.rollout.builtin.shapes import Shape, rows_for, widest_for
from rlhf_cli.rollout.generation import Counts
from rlhf_cli.rollout.request import Request, Sampled, fit_request, starting_order
from rlhf_cli.rollout.stops import finished_response

# With refilling, new rows begin once this share of the batch is free: reading one prompt at a time wastes passes.
REFILL_SHARE = 0.125
# Of the prompts whose cache is copied for their paused responses. The copies must fit in a GPU's spare memory.
MAX_SHARED_TOKENS = 8192


class KeptTurn(NamedTuple):
    """The tokens that a finished turn has read, and their keys and values."""

    token_ids: np.ndarray
    prefix: Prefix


class Slots:
    """The built-in engine's `Generation`. It decides by counts alone.

    Args:
        refills: Rows may start while others are running.
        max_kept_tokens: Of finished turns, whose KV cache waits for the next turn; 0 if there are no turns.
        shapes: Those that the KV cache takes if it cannot hold `max_rows` rows of full length. Rows are then preempted
            when the longest outgrows a shape: they wait with their tokens, which are prefilled again later.
    """

    is_repeatable = True

    def __init__(
        self,
        rows: RunningRows,
        max_rows: int,
        context_length: int,
        refills: bool,
        max_kept_tokens: int,
        shapes: Sequence[Shape] = (),
    ):
        self.rows = rows
        self.decoder = rows.decoder
        self.max_rows = max_rows
        self.context_length = context_length
        self.refills = refills and self.decoder.can_refill
        self.max_kept_tokens = max_kept_tokens
        self.waiting: list[Row] = []
        self.kept: dict[int, KeptTurn] = {}
        self.num_rounds = 0
        self.counts = Counts()
        self.shapes = shapes
        if shapes:
            self._in_place.limit_to(shapes)
        elif isinstance(self.decoder, InPlaceDecoder) and not isinstance(self.decoder, GraphDecoder):
            self.decoder.grow_on_demand()  # a graph needs fixed addresses

    @property
    def is_busy(self) -> bool:
        return bool(self.waiting or self.rows)

    @property
    def is_idle(self) -> bool:
        return not (self.is_busy if self.refills else self.rows)

    def submit(self, requests: Mapping[int, Request]) -> None:
        fitted = {key: fit_request(request, self.context_length) for key, request in requests.items()}
        self.waiting += [Row(key, fitted[key]) for key in starting_order(fitted)]
        self._sort_waiting()

    def collect(self) -> list[tuple[int, Response]]:
        if not self.is_busy:
            return []
        if self.shapes:
            self._preempt_rows()
        self._start_rows()
        self._reshape_for([])
        num_slots = rows_for(self.shapes, self._longest) if self.shapes else self.max_rows
        steps, ended = self.rows.advance()
        self.num_rounds += 1
        self.counts.decode_steps += steps
        self.counts.slots += steps * num_slots
        self.counts.used_slots += steps * len(self.rows)
        responses = [(self.rows.rows[row].key, self._finish(row, state)) for row, state in ended.items()]
        if ended:
            self.rows.remove(list(ended))
        return responses

    def forget(self, key: int) -> None:
        self.kept.pop(key, None)

    def pause(self) -> dict[int, Response | Sampled]:
        unfinished: dict[int, Response | Sampled] = {row.key: row.request.begun for row in self.waiting}
        return unfinished | {row.key: self.rows.sampled(number) for number, row in enumerate(self.rows.rows)}

    def close(self) -> None:
        """Free the KV cache. Only the counts may be read afterwards."""
        del self.rows, self.decoder, self.kept

    @property
    def _in_place(self) -> InPlaceDecoder:
        assert isinstance(self.decoder, InPlaceDecoder)
        return self.decoder

    @property
    def _longest(self) -> int:
        """The cached tokens of the longest running row."""
        window = self._in_place.window
        return window.end - window.first

    def _sort_waiting(self) -> None:
        """Later turns go first, which frees the memory that they keep."""
        self.waiting.sort(key=lambda row: (row.request.priority, row.key not in self.kept))

    def _preempt_rows(self) -> None:
        """Queue the rows that no longer fit: the least urgent, and of those the shortest, which lose the least work."""
        num_fitting = rows_for(self.shapes, self._longest)
        running = self.rows.rows
        if len(running) <= num_fitting:
            return
        starts = self._in_place.starts
        order = sorted(range(len(running)), key=lambda row: (running[row].request.priority, starts[row]))
        leaving = order[num_fitting:]
        self.waiting[:0] = [
            Row(running[row].key, replace(running[row].request, begun=self.rows.sampled(row))) for row in leaving
        ]
        self._sort_waiting()
        self.rows.remove(leaving)

    def _reshape_for(self, starting: Sequence[Row]) -> None:
        """Change the cache's shape if it does not hold the running rows together with these."""
        if not self.shapes:
            return
        window = self._in_place.window
        num_rows = len(self.rows) + len(starting)
        longest = max([self._longest, *map(_context_columns, starting)])
        if not num_rows <= window.max_rows <= rows_for(self.shapes, longest):
            self._in_place.reshape(widest_for(self.shapes, num_rows))

    def _num_slots(self) -> int:
        """Return how many rows fit if the waiting ones join in their order."""
        if not self.shapes:
            return self.max_rows
        num_slots = rows_for(self.shapes, self._longest)
        for num_before, row in enumerate(self.waiting, len(self.rows)):
            num_slots = min(num_slots, rows_for(self.shapes, _context_columns(row)))
            if num_slots <= num_before:
                return num_before
        return num_slots

    def _start_rows(self) -> None:
        num_slots = self._num_slots()
        free = num_slots - len(self.rows)
        enough = REFILL_SHARE * num_slots
        if self.max_kept_tokens or self.shapes:  # a few rows must not wait for slots that nobody else wants
            enough = min(enough, len(self.waiting))
        if not self.waiting or not (free == num_slots or (self.refills and free >= enough)):
            return
        starting = self.waiting[:free]
        del self.waiting[:free]
        self._reshape_for(starting)
        contexts = [row.request.context for row in starting]
        prefixes = [self._take_prefix(row.key, context) for row, context in zip(starting, contexts, strict=True)]
        shared = self._read_shared_prompts([row for row, prefix in zip(starting, prefixes, strict=True) if not prefix])
        prefixes = [prefix or shared.get(row.key) for row, prefix in zip(starting, prefixes, strict=True)]
        prefill = self.decoder.prefill(contexts, prefixes, [row.request.images for row in starting])
        self.counts.prefill_passes += prefill.num_passes
        for row, context, num_cached in zip(starting, contexts, prefill.num_cached, strict=True):
            self.counts.add_prefill(row.request, len(context) - 1, num_cached)
        self.rows.add(starting)

    def _read_shared_prompts(self, starting: list[Row]) -> dict[int, Prefix | None]:
        """Read a prompt once for the paused responses to it, whose contexts differ. Returns its cache for each key."""
        by_prompt: dict[object, list[Row]] = {}
        for row in starting:
            if len(row.request.begun.token_ids) and len(row.request.prompt) > 1:
                by_prompt.setdefault(row.request.prompt_key, []).append(row)
        groups = [rows for rows in by_prompt.values() if len(rows) > 1]
        while sum(len(rows[0].request.prompt) for rows in groups) > MAX_SHARED_TOKENS:
            groups.pop()
        if not (groups and self.decoder.takes_prefixes):
            return {}
        prompts = [rows[0].request.prompt for rows in groups]
        images = [rows[0].request.images for rows in groups]
        self.counts.prefill_passes += self.decoder.prefill(prompts, (), images).num_passes
        prefixes: dict[int, Prefix | None] = {}
        for number, (rows, prompt) in enumerate(zip(groups, prompts, strict=True), len(self.rows)):
            self.counts.add_prefill(rows[0].request, len(prompt) - 1, 0)
            prefixes |= dict.fromkeys((row.key for row in rows), self.decoder.copy_prefix(number, len(prompt) - 1))
        self.decoder.keep(np.arange(len(self.rows)))
        return prefixes

    def _take_prefix(self, key: int, context: np.ndarray) -> Prefix | None:
        kept = self.kept.pop(key, None)
        # A context that has lost its beginning to the context length does not continue the turn.
        if kept is None or not np.array_equal(context[:-1][: len(kept.token_ids)], kept.token_ids):
            return None
        return kept.prefix

    def _finish(self, number: int, state: int) -> Response:
        key, request = self.rows.rows[number]
        sampled = self.rows.sampled(number)
        response = finished_response(self.rows.stops, sampled, state, self.rows.version is not None)
        if self.max_kept_tokens and response.ending != "length":
            read = np.concatenate([request.prompt, sampled.token_ids[:-1]])
            fits = len(read) + sum(len(kept.token_ids) for kept in self.kept.values()) <= self.max_kept_tokens
            if fits and (prefix := self.decoder.copy_prefix(number, len(read))) is not None:
                self.kept[key] = KeptTurn(read, prefix)
        return response


def _context_columns(row: Row) -> int:
    """Return the tokens that a prefill caches: all of the context but the last."""
    return len(row.request.prompt) + len(row.request.begun.token_ids) - 1
