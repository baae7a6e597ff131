"""Score texts with one source in a thread, while the caller generates more of them."""

from __future__ import annotations

import threading
from collections import Counter, defaultdict
from collections.abc import Mapping
from concurrent.futures import Future, ThreadPoolExecutor, wait

from rlhf_cli.distributed.process import StopRequested
from rlhf_cli.errors import RlhfError
from rlhf_cli.reward.source import Progress, RewardSource, ScoredText, Stats
from rlhf_cli.reward.where import Score

POLL_SECONDS = 0.2


class BackgroundScorer:
    """Nothing else may use the source or its stats until all parts are finished or `close` has returned.

    Texts belong to numbered parts. No call mixes two parts, and the lowest one goes first.

    Args:
        score: Calls the source.
        joins: Score all waiting texts of a part in one call. Otherwise each `add` is a call.
    """

    def __init__(self, source: RewardSource, joins: bool, score: Score):
        self.source = source
        self.name = source.name
        self.score = score
        self.joins = joins
        self._pool = ThreadPoolExecutor(1)
        self._lock = threading.Lock()
        self._pending: dict[int, list[Mapping[int, ScoredText]]] = {}
        self._num_added: Counter[int] = Counter()
        self._scores: defaultdict[int, dict[int, float]] = defaultdict(dict)
        self._stats: defaultdict[int, Stats] = defaultdict(Stats)
        self._futures: list[Future[None]] = []
        self._is_cancelled = False

    def add(self, part: int, texts: Mapping[int, ScoredText]) -> None:
        """Queue texts by their keys. They go to the source in one call."""
        self._num_added[part] += len(texts)
        with self._lock:
            self._pending.setdefault(part, []).append(texts)
        self._futures.append(self._pool.submit(self._score_pending))

    def finish(self, part: int, progress: Progress) -> tuple[dict[int, float], Stats]:
        """Wait for a part's scores and stats. Raises the source's error, and what `progress` raises."""
        for future in self._futures:
            with self._lock:
                if len(self._scores[part]) == self._num_added[part]:
                    break
            while wait([future], POLL_SECONDS).not_done:
                progress(0)
            future.result()
        return self._scores[part], self._stats[part]

    def close(self) -> None:
        self._is_cancelled = True
        self._pool.shutdown(cancel_futures=True)

    def _score_pending(self) -> None:
        with self._lock:
            if self._is_cancelled or not self._pending:
                return
            part = min(self._pending)
            waiting = self._pending.pop(part)
            count = len(waiting) if self.joins else 1
            if waiting[count:]:
                self._pending[part] = waiting[count:]
        texts = {key: text for added in waiting[:count] for key, text in added.items()}
        try:
            scores = self.score(list(texts.values()), self._raise_if_cancelled)
        except RlhfError:
            self._is_cancelled = True  # a server that is down is not tried again for every text
            raise
        with self._lock:
            self._scores[part].update(zip(texts, scores, strict=True))
            if hasattr(self.source, "stats"):
                self._stats[part].add(self.source.stats)
                self.source.stats = Stats()

    def _raise_if_cancelled(self, num_scored: int) -> None:
        if self._is_cancelled:
            raise StopRequested
