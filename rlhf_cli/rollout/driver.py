"""Run every rank's jobs in an engine until the needed ones are finished on all ranks.

The ranks do not wait for each other before that. One that has finished its needed jobs continues its others. With the
built-in engine it makes exactly as many rounds as the slowest rank needs, so the pause does not depend on timing.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import torch.distributed as dist

from rlhf_cli.data.sample import Sample
from rlhf_cli.distributed.board import Board
from rlhf_cli.distributed.process import StopRequested
from rlhf_cli.distributed.ranks import gather_objects
from rlhf_cli.options.schema import RolloutConfig
from rlhf_cli.rollout.engine import RolloutEngine
from rlhf_cli.rollout.generation import Counts, Demand, Generation
from rlhf_cli.rollout.jobs import Job, JobFailed, Progress, Workload

# should_stop may ask a file system: once in so many rounds.
ROUNDS_PER_POLL = 8


class Outcome(NamedTuple):
    """What has become of one rank's jobs, by key. A job that has not started is in neither dict."""

    samples: dict[int, Sample]
    unfinished: dict[int, Progress]
    counts: Counts


def run_jobs(
    engine: RolloutEngine,
    workload: Workload,
    jobs: Mapping[int, Job],
    sampling: RolloutConfig,
    stop: Sequence[str],
    *,
    on_sample: Callable[[int, Sample], object],
    should_stop: Callable[[], bool],
    needed: Collection[int] | None = None,
    version: int | None = None,
    keeps_samples: bool = True,
) -> Outcome:
    """Work on this rank's jobs, which may be none. All ranks call it.

    Args:
        stop: The chat template's stop strings, in addition to `sampling.stop`.
        on_sample: Called with a key and its sample as soon as that is complete. It may raise StopRequested.
        should_stop: Polled during generation.
        needed: The keys of the jobs that must finish; None = all.
        version: See `Demand`.
        keeps_samples: If false, only `on_sample` gets the samples, and the outcome has none.

    Raises:
        StopRequested: On all ranks, if `should_stop` returned True on any.
        JobFailed: On all ranks.
        RunFailed: The engine died, hangs or ran out of memory.
    """
    requests = [
        replace(job.continued(), max_new_tokens=job.request.max_new_tokens + workload.num_extra_tokens)
        for job in jobs.values()
    ]
    missing = set(jobs if needed is None else needed)
    board = Board()
    failure: Exception | None = None
    samples: dict[int, Sample] = {}

    def take(key: int, sample: Sample) -> None:
        if keeps_samples:
            samples[key] = sample
        on_sample(key, sample)

    with engine.open(sampling, stop, Demand(requests, workload.max_episodes, version)) as generation:
        driver = Driver(generation, workload, board, missing, take, should_stop)
        try:
            driver.run(jobs)
        except (JobFailed, StopRequested) as error:
            failure = error
            board.report("cancelled", generation.num_rounds)
        unfinished = driver.pause()
    if failure is None and driver.is_stopping:
        failure = StopRequested()
    failures = gather_objects(failure) if dist.is_initialized() else [failure]  # `rlhf chat` has no ranks
    for kind in (JobFailed, StopRequested):
        for found in failures:
            if isinstance(found, kind):
                raise found
    return Outcome(samples, unfinished, generation.counts)


class Driver:
    """One rank's part of `run_jobs`."""

    def __init__(
        self,
        generation: Generation,
        workload: Workload,
        board: Board,
        needed: set[int],
        on_sample: Callable[[int, Sample], object],
        should_stop: Callable[[], bool],
    ):
        self.generation = generation
        self.workload = workload
        self.board = board
        self.missing = needed
        self.on_sample = on_sample
        self.should_stop = should_stop
        self.is_stopping = False
        self._num_polls = 0

    def run(self, jobs: Mapping[int, Job]) -> None:
        """Return when all ranks have their needed samples, or when another one has cancelled."""
        self._take(self.workload.begin(self.generation, jobs))
        while self.missing and self._may_continue():
            self._take(self.workload.advance())
        if self.missing:
            return
        self.board.report("finished", self.generation.num_rounds)
        while self._may_continue():
            if not self._advance_others():
                if self.board.is_finished:
                    return
                self.board.sleep()

    def pause(self) -> dict[int, Progress]:
        paused = self.workload.pause()
        self._take({key: found for key, found in paused.items() if isinstance(found, Sample)})
        return {key: found for key, found in paused.items() if isinstance(found, Progress)}

    def _advance_others(self) -> bool:
        """Work on jobs that are not needed yet, if another rank leaves time for it. Returns whether there is more."""
        generation = self.generation
        before = generation.num_rounds
        has_time = before < self.board.furthest if generation.is_repeatable else not self.board.is_finished
        if not (has_time and self.workload.has_work):
            return False
        self._take(self.workload.advance())
        # Without a new round, all jobs wait for slow tools. That must not hold up the pause.
        return generation.num_rounds > before or not self.board.is_finished

    def _may_continue(self) -> bool:
        if self.is_stopping or (self._num_polls % ROUNDS_PER_POLL == 0 and self.should_stop()):
            raise StopRequested
        self._num_polls += 1
        self.board.update(self.generation.num_rounds)
        return not self.board.is_cancelled

    def _take(self, samples: Mapping[int, Sample]) -> None:
        for key, sample in samples.items():
            self.missing.discard(key)
            try:
                self.on_sample(key, sample)
            except StopRequested:  # raised later, so that no sample is lost and the ranks stop together
                self.is_stopping = True
