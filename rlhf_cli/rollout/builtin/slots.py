"""The built-in engine's scheduler: which requests get the decoder's rows, and what stays cached between turns."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from rlhf_cli.data.sample import Response
from rlhf_cli.rollout.builtin.pages import Prefix
from rlhf_cli.rollout.builtin.rows import Row, RunningRows
from rlhf_cli.rollout.generation import Counts
from rlhf_cli.rollout.request import Request, Sampled, fit_request, starting_order
from rlhf_cli.rollout.stops import finished_response

# With refilling, new rows begin once this share of the batch is free: reading one prompt at a time wastes passes.
REFILL_SHARE = 0.125
# A row starts only if all rows can then grow by so many tokens, so that it is seldom preempted.
HEADROOM = 256
# Reading behind a cached prompt needs a mask, which is slow. It pays if the prompt is at least this part of the text.
MIN_SHARED = 0.25


class KeptTurn(NamedTuple):
    """The tokens that a finished turn has read, their pages, and the `Decoder.reach` with which it has read them."""

    token_ids: np.ndarray
    prefix: Prefix
    reach: int


class Slots:
    """The built-in engine's `Generation`. It decides by counts alone.

    When the decoder has no page left, rows are preempted: they wait with their tokens, which are read again later.

    Args:
        refills: Rows may start while others are running.
        max_kept_pages: Of finished turns, whose cache waits for the next turn; 0 if there are no turns.
    """

    is_repeatable = True

    def __init__(self, rows: RunningRows, max_rows: int, context_length: int, refills: bool, max_kept_pages: int):
        self.rows = rows
        self.decoder = rows.decoder
        self.max_rows = max_rows
        self.context_length = context_length
        self.refills = refills and self.decoder.can_refill
        self.max_kept_pages = max_kept_pages if self.decoder.takes_prefixes else 0
        self.waiting: list[Row] = []
        self.kept: dict[int, KeptTurn] = {}
        self.num_rounds = 0
        self.counts = Counts()

    @property
    def is_busy(self) -> bool:
        return bool(self.waiting or self.rows)

    @property
    def is_idle(self) -> bool:
        return not (self.is_busy if self.refills else self.rows)

    def submit(self, requests: Mapping[int, Request]) -> None:
        fitted = {key: fit_request(request, self.context_length) for key, request in requests.items()}
        self.waiting += [self._row(key, fitted[key]) for key in starting_order(fitted)]
        self._sort_waiting()

    def collect(self) -> list[tuple[int, Response]]:
        if not self.is_busy:
            return []
        self._preempt_rows()
        num_slots = self._start_rows()
        assert self.rows, "the pages that kept turns leave hold a row of full length"
        ended = self.rows.advance(self.counts)
        self.num_rounds += 1
        self.counts.decode_steps += self.rows.num_steps
        self.counts.slots += self.rows.num_steps * num_slots
        self.counts.used_slots += self.rows.num_steps * len(self.rows)
        responses = []
        for number, state in ended.items():
            row = self.rows.rows[number]
            if state < self.rows.stops.num_open and row.end < len(row.request.prompt) + row.request.max_new_tokens:
                self._requeue(number)  # it has come to the decoder's reach
            else:
                responses.append((row.key, self._finish(number, state)))
        if ended:
            self.rows.remove(list(ended))
        return responses

    def forget(self, key: int) -> None:
        if (kept := self.kept.pop(key, None)) is not None:
            self.decoder.release(kept.prefix)

    def pause(self) -> dict[int, Response | Sampled]:
        unfinished: dict[int, Response | Sampled] = {row.key: row.request.begun for row in self.waiting}
        return unfinished | {row.key: self.rows.sampled(number) for number, row in enumerate(self.rows.rows)}

    def close(self) -> None:
        """Free the KV cache. Only the counts may be read afterwards."""
        del self.rows, self.decoder, self.kept

    def _row(self, key: int, request: Request) -> Row:
        length = len(request.prompt) + len(request.begun.token_ids)
        reach = self.decoder.reach(length)
        end = min(reach, len(request.prompt) + request.max_new_tokens)
        return Row(key, request, length, end, (request.prompt_key, reach))

    def _sort_waiting(self) -> None:
        """Later turns go first, which frees the memory that they keep."""
        self.waiting.sort(key=lambda row: (row.request.priority, row.key not in self.kept))

    def _requeue(self, number: int) -> None:
        row = self.rows.rows[number]
        self.waiting.insert(0, self._row(row.key, replace(row.request, begun=self.rows.sampled(number))))
        self._sort_waiting()

    def _preempt_rows(self) -> None:
        """Make room for the next round. The least urgent rows leave, and of those the shortest, which lose least."""
        rows = self.rows
        while self.decoder.num_free_pages(rows.cached_after(rows.lead)) < 0:
            number = max(range(len(rows)), key=lambda row: (rows.rows[row].request.priority, -rows.lengths[row]))
            self._requeue(number)
            rows.remove([number])

    def _num_fitting(self) -> int:
        """How many of the waiting rows, in their order, have a slot and pages."""
        candidates = self.waiting[: self.max_rows - len(self.rows)]
        if not candidates:
            return 0
        headroom = max(HEADROOM, self.rows.lead)
        page_size = self.decoder.page_size
        free = self.decoder.num_free_pages(self.rows.cached_after(headroom))
        groups = {row.group for row in self.rows.rows}
        for number, row in enumerate(candidates):
            shared = len(row.request.prompt) - 1 if self._may_share(row) and row.group in groups else 0
            if (kept := self._kept_prefix(row)) is not None:
                shared = kept.length
            free -= -(-(min(row.length + headroom, row.end) - 1) // page_size) - shared // page_size
            if free < 0:
                return number
            groups.add(row.group)
        return len(candidates)

    def _start_rows(self) -> int:
        """Start waiting rows if enough fit. Returns the number of slots: all, unless rows wait for pages."""
        count = self._num_fitting()
        num_slots = len(self.rows) + count if count < len(self.waiting) else self.max_rows
        may_join = self.refills and count >= min(REFILL_SHARE * num_slots, len(self.waiting))
        if self.rows and not may_join:
            return num_slots
        starting = self.waiting[:count]
        del self.waiting[:count]
        while starting:
            starting = self._prefill(starting)
        return num_slots

    def _prefill(self, rows: Sequence[Row]) -> list[Row]:
        """Start rows. Returns those that are left, since they can share the prompt that one of the others reads."""
        sharers = {row.group: number for number, row in enumerate(self.rows.rows)}
        new_groups = set()
        starting, prefixes, left = [], [], []
        for row in rows:
            prefix = self._kept_prefix(row)
            if prefix is not None:
                del self.kept[row.key]
            elif self._may_share(row) and row.group in sharers:
                prefix = self.decoder.hold(sharers[row.group], len(row.request.prompt) - 1)
            elif self._may_share(row) and row.group in new_groups:
                left.append(row)
                continue
            self.forget(row.key)
            new_groups.add(row.group)
            starting.append(row)
            prefixes.append(prefix)
        requests = [row.request for row in starting]
        prefill = self.decoder.prefill([one.context for one in requests], prefixes, [one.images for one in requests])
        self.counts.prefill_passes += prefill.num_passes
        for row, num_cached in zip(starting, prefill.num_cached, strict=True):
            self.counts.add_prefill(row.request, row.length - 1, num_cached)
        self.rows.add(starting)
        return left

    def _may_share(self, row: Row) -> bool:
        return self.decoder.takes_prefixes and len(row.request.prompt) > max(1, MIN_SHARED * row.length)

    def _kept_prefix(self, row: Row) -> Prefix | None:
        kept = self.kept.get(row.key)
        if kept is None or kept.reach != self.decoder.reach(row.length):
            return None
        # A context that has lost its beginning to the context length does not continue the turn.
        return kept.prefix if np.array_equal(row.request.context[:-1][: len(kept.token_ids)], kept.token_ids) else None

    def _finish(self, number: int, state: int) -> Response:
        row = self.rows.rows[number]
        sampled = self.rows.sampled(number)
        response = finished_response(self.rows.stops, sampled, state, self.rows.version is not None)
        if self.max_kept_pages and response.ending != "length":
            read = np.concatenate([row.request.prompt, sampled.token_ids[:-1]])
            self.kept[row.key] = KeptTurn(read, self.decoder.hold(number, len(read)), self.decoder.reach(row.length))
            if sum(len(kept.prefix.pages) for kept in self.kept.values()) > self.max_kept_pages:
                self.forget(row.key)
        return response
