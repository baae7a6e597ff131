"""How far each rank has come with work that the ranks do independently, kept on the process group's store.

A collective would make the fastest rank wait, give up after `launch.timeout`, and keep a GPU busy while it waits.
"""

from __future__ import annotations

import itertools
import json
import time
from typing import Literal, NamedTuple

import torch.distributed as dist

from rlhf_cli.distributed.ranks import launch_timeout, prefixed_store

# The store is visited after this fraction of the time so far, within these limits. A FileStore grows with every write.
PERIOD_FRACTION = 0.03
PERIOD_SECONDS = (0.002, 2.0)

State = Literal["working", "finished", "cancelled"]


class Entry(NamedTuple):
    """One rank's state. `position` is how far it has come, and `visit` a sign of life."""

    state: State = "working"
    position: int = 0
    visit: int = 0


class Board:
    """All ranks must create theirs in the same order. Without a process group it has one rank."""

    _numbers = itertools.count()

    def __init__(self) -> None:
        self._rank = dist.get_rank() if dist.is_initialized() else 0
        self.entries = [Entry()] * (dist.get_world_size() if dist.is_initialized() else 1)
        self._store = None
        if len(self.entries) > 1:
            self._store = prefixed_store(f"board/{next(self._numbers)}")
        self._timeout = launch_timeout()
        self._started = time.monotonic()
        self._last_visit = self._started
        self._last_change = self._started

    @property
    def furthest(self) -> int:
        return max(entry.position for entry in self.entries)

    @property
    def is_finished(self) -> bool:
        return all(entry.state == "finished" for entry in self.entries)

    @property
    def is_cancelled(self) -> bool:
        return any(entry.state == "cancelled" for entry in self.entries)

    def report(self, state: State, position: int) -> None:
        """Tell the other ranks at once."""
        self.entries[self._rank] = Entry(state, position, self.entries[self._rank].visit + 1)
        if self._store is not None:
            self._store.set(str(self._rank), json.dumps(self.entries[self._rank]))
            self._store.set("has_entries", "")

    def update(self, position: int) -> None:
        """Read the other ranks' entries if it is time to. A working rank also reports, if another one waits for it.

        Raises:
            RuntimeError: This rank waits, and no other has moved for `launch.timeout`.
        """
        now = time.monotonic()
        if self._store is None or now < self._last_visit + self._period:
            return
        self._last_visit = now
        is_working = self.entries[self._rank].state == "working"
        if not self._store.check(["has_entries"]):
            self._last_change = now
            return
        if is_working:
            self.report("working", position)
        before = list(self.entries)
        for rank, entry in enumerate(before):
            if rank != self._rank and (entry.visit or self._store.check([str(rank)])):
                self.entries[rank] = Entry(*json.loads(self._store.get(str(rank))))
        if is_working or self.entries != before or self.is_finished:
            self._last_change = now
        elif now - self._last_change > self._timeout:
            raise RuntimeError(f"timed out after {self._timeout:g} s without a sign of life from the other ranks")

    def sleep(self) -> None:
        """Wait for the next visit, or part of that time."""
        time.sleep(min(self._period, 0.1))

    @property
    def _period(self) -> float:
        shortest, longest = PERIOD_SECONDS
        return min(longest, max(shortest, PERIOD_FRACTION * (time.monotonic() - self._started)))
