"""Score texts with one source in a thread, while the caller generates more of them."""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait

from rlhf_cli.errors import RlhfError
from rlhf_cli.reward.source import Progress, ScoredText
from rlhf_cli.runtime.process import StopRequested

POLL_SECONDS = 0.2


class BackgroundScorer:
    """Nothing else may use the source until `finish` or `close` has returned.

    Args:
        score: The method of the source `name`.
        joins: Score all texts that have been added when the thread is free in one call. Otherwise each `add` is a call.
    """

    def __init__(self, name: str, score: Callable[[Sequence[ScoredText], Progress], list[float]], joins: bool):
        self.name = name
        self.score = score
        self.joins = joins
        self._pool = ThreadPoolExecutor(1)
        self._lock = threading.Lock()
        self._pending: list[Mapping[int, ScoredText]] = []
        self._futures: list[Future[dict[int, float]]] = []
        self._is_cancelled = False

    def add(self, texts: Mapping[int, ScoredText]) -> None:
        """Queue texts by their keys. They go to the source in one call."""
        with self._lock:
            self._pending.append(texts)
        self._futures.append(self._pool.submit(self._score_pending))

    def finish(self, progress: Progress) -> dict[int, float]:
        """Wait for the score of every text. Raises the source's error, and what `progress` raises."""
        last = self._pool.submit(self._score_pending)
        while wait([last], POLL_SECONDS).not_done:
            progress(0)
        return {key: score for future in (*self._futures, last) for key, score in future.result().items()}

    def close(self) -> None:
        self._is_cancelled = True
        self._pool.shutdown(cancel_futures=True)

    def _score_pending(self) -> dict[int, float]:
        with self._lock:
            if self._is_cancelled or not self._pending:
                return {}
            count = len(self._pending) if self.joins else 1
            texts = {key: text for added in self._pending[:count] for key, text in added.items()}
            del self._pending[:count]
        try:
            scores = self.score(list(texts.values()), self._raise_if_cancelled)
        except RlhfError:
            self._is_cancelled = True  # a server that is down is not tried again for every text
            raise
        return dict(zip(texts, scores, strict=True))

    def _raise_if_cancelled(self, num_scored: int) -> None:
        if self._is_cancelled:
            raise StopRequested
