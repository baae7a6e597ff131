"""Send metrics to a tracker from a thread, so that training neither waits for it nor fails with it."""

from __future__ import annotations

import threading
import time
from collections import deque
from typing import NamedTuple, Protocol

from rlhf_cli.common.notices import notify
from rlhf_cli.errors import message

RETRY_SECONDS = 15.0
CLOSE_SECONDS = 30.0  # for all trackers together
LONGEST_REASON = 400


class Point(NamedTuple):
    """The metrics of one step, and when they were logged, in seconds since the epoch."""

    step: int
    metrics: dict[str, float]
    time: float


class Tracker(Protocol):
    """All methods run in one thread, and may block or raise. `connect` and `send` are retried."""

    def connect(self) -> None:
        """Create the run with its config, or continue the one of an earlier start."""

    def send(self, point: Point) -> None: ...

    def finish(self, interrupted: bool) -> None: ...


class Delivery:
    """Queues a tracker's points and sends them in order, retrying until it is closed."""

    def __init__(self, option: str, tracker: Tracker):
        self._option = option
        self._tracker = tracker
        self._pending: deque[Point] = deque()
        self._has_work = threading.Event()
        self._closing = threading.Event()
        self._interrupted = False
        self._is_finished = False
        self._thread = threading.Thread(target=self._deliver, name=option, daemon=True)
        self._thread.start()

    def put(self, step: int, metrics: dict[str, float]) -> None:
        self._pending.append(Point(step, metrics, time.time()))
        self._has_work.set()

    def close(self, interrupted: bool) -> None:
        """Start the last attempt; see `wait`."""
        self._interrupted = interrupted
        self._closing.set()
        self._has_work.set()

    def wait(self, deadline: float) -> None:
        """Wait for the last attempt until a `time.monotonic()`, and warn if it did not succeed."""
        self._thread.join(max(0.0, deadline - time.monotonic()))
        if not self._is_finished:
            unsent = f"{len(self._pending)} steps were not sent" if self._pending else "it may lack the last steps"
            notify("server_failed", f"{self._option}: the run there is incomplete: {unsent}; metrics.jsonl has them")

    def _deliver(self) -> None:
        is_connected = False
        while True:
            self._has_work.clear()
            is_last = self._closing.is_set()
            try:
                if not is_connected:
                    self._tracker.connect()
                    is_connected = True
                while self._pending:
                    self._tracker.send(self._pending[0])
                    self._pending.popleft()
                if is_last:
                    self._tracker.finish(self._interrupted)
                    self._is_finished = True
                    return
            except Exception as error:  # no failure of a tracker is worth a training run
                reason = message(f"{self._option}: {type(error).__name__}: {error}", LONGEST_REASON)
                notify("server_failed", f"{reason}. Training continues, and sending is retried", subject=self._option)
                if is_last:
                    return
                self._closing.wait(RETRY_SECONDS)
            else:
                self._has_work.wait()


def close_all(deliveries: list[Delivery], interrupted: bool) -> None:
    """Give the trackers a limited time to receive what is left."""
    for delivery in deliveries:
        delivery.close(interrupted)
    deadline = time.monotonic() + CLOSE_SECONDS
    for delivery in deliveries:
        delivery.wait(deadline)
