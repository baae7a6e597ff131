"""Generate samples for the prompts of a run. The ranks share the work, and all get the results."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from itertools import groupby
from typing import cast

import numpy as np

from rlhf_cli.data.batches import BatchSchedule
from rlhf_cli.data.prepare.prompts import Prompt
from rlhf_cli.data.sample import Sample
from rlhf_cli.distributed.ranks import GENERATION, gather_objects, memory_phase
from rlhf_cli.environment.agent.starts import StartCheck
from rlhf_cli.environment.runner import EpisodeRunner, Episodes
from rlhf_cli.environment.tasks import warn_of_unshared_tasks
from rlhf_cli.options.automatic.lengths import NUM_TRIALS
from rlhf_cli.options.schema import RolloutConfig
from rlhf_cli.rollout import driver
from rlhf_cli.rollout.generation import Counts, of_all_ranks
from rlhf_cli.rollout.jobs import Job, Progress, Responses, Workload, request_for
from rlhf_cli.rollout.request import Request
from rlhf_cli.training.rl.models import Models

TRIALS = 1 << 61  # the number of the first sample on which the initial policy is measured
MANY_GROUPS = 16  # per rank: the lengths of so many prompts' responses even out


class SampleGenerator:
    """Generates responses to `prompts`, which it takes in another order in each epoch."""

    def __init__(self, models: Models, prompts: Sequence[Prompt], episodes: EpisodeRunner | None = None):
        self.models = models
        self.run = models.run
        self.prompts = prompts
        self.episodes = episodes
        self.counts = Counts()  # of all ranks, since a caller last reset it
        self._starts = StartCheck(len(prompts), has_worked=models.is_resumed)
        self._order = BatchSchedule(np.ones(len(prompts), np.int64), 1, models.config.train.seed)

    def take(self, cursor: int, count: int) -> list[Prompt]:
        """The next `count` prompts after the first `cursor`."""
        positions = range(cursor, cursor + count)
        return [self.prompts[self._order.rows(position)[0]]._replace(draw=position + 1) for position in positions]

    def generate(
        self,
        prompts: Sequence[Prompt],
        requests: dict[int, Request],
        sampling: RolloutConfig,
        on_sample: Callable[[int, Sample], object] = lambda key, sample: None,
        on_poll: Callable[[], object] = lambda: None,
        version: int | None = None,
        held_out: Mapping[int, Job] = {},
    ) -> dict[int, Sample]:
        """A sample for each request, on every rank; the ranks share the work. See `run_jobs`.

        Args:
            prompts: The prompt of each key of `requests`.
            held_out: Further jobs with keys of their own, whose samples are returned too.
        """
        batch = {key: Job(prompts[key], request) for key, request in requests.items()}
        jobs = self.own_jobs(batch) | self.own_jobs(held_out)
        all_prompts = {key: job.prompt for key, job in {**batch, **held_out}.items()}
        with closing(self.new_workload()) as workload:
            found = self.run_jobs(workload, jobs, all_prompts, sampling, on_sample, on_poll, jobs, version)
        samples = {key: cast(Sample, found[key]) for key in all_prompts}
        self.check_tasks(samples.values())
        return samples

    def own_jobs(self, jobs: Mapping[int, Job]) -> dict[int, Job]:
        """Return this rank's part of the jobs."""
        ranks = self.run.ranks
        requests = {key: job.request for key, job in jobs.items()}
        return {key: jobs[key] for key in deal_requests(requests, ranks.world_size)[ranks.rank]}

    def try_policy(self, max_new_tokens: int) -> list[Sample]:
        """Respond to the first prompts of training, with other noise than training's."""
        prompts = self.take(0, NUM_TRIALS)
        requests = {i: request_for(prompt, TRIALS + i, max_new_tokens) for i, prompt in enumerate(prompts)}
        return list(self.generate(prompts, requests, self.models.config.generation).values())

    @memory_phase(GENERATION)
    def run_jobs(
        self,
        workload: Workload,
        jobs: Mapping[int, Job],
        prompts: Mapping[int, Prompt],
        sampling: RolloutConfig,
        on_sample: Callable[[int, Sample], object],
        on_poll: Callable[[], object],
        needed: Collection[int],
        version: int | None,
    ) -> dict[int, Sample | Progress]:
        """Work on this rank's jobs as `driver.run_jobs` does. Returns how far the started jobs of all ranks have come.

        Args:
            prompts: By key, of all ranks' jobs.
            on_sample: Called with a key and its sample as soon as that is complete, on the rank that generated it.
            on_poll: Called often while any rank generates.
        """
        finished = 0

        def on_finished(key: int, sample: Sample) -> None:
            nonlocal finished
            finished += key in needed
            on_sample(key, sample)
            self.run.phase(f"generating {finished}/{len(needed)}")

        def should_stop() -> bool:
            on_poll()
            return bool(self.run.watch.requested)

        engine = self.models.rollout_engine
        engine.sync_weights()
        stop = self.models.bundle.template.stop
        outcome = driver.run_jobs(
            engine,
            workload,
            jobs,
            sampling,
            stop,
            on_sample=on_finished,
            should_stop=should_stop,
            needed=needed,
            version=version,
        )
        self.run.raise_if_stop_requested()
        # Every rank has the rows, whose columns may be large.
        sent = {key: replace(s, prompt=s.prompt._replace(columns={})) for key, s in outcome.samples.items()}
        outcomes = gather_objects(outcome._replace(samples=sent))
        self.counts += of_all_ranks([theirs.counts for theirs in outcomes])
        results: dict[int, Sample | Progress] = {}
        for theirs in outcomes:
            results |= {key: replace(sample, prompt=prompts[key]) for key, sample in theirs.samples.items()}
            results |= theirs.unfinished
        return results

    def new_workload(self) -> Workload:
        return new_workload(self.episodes)

    def check_tasks(self, samples: Collection[Sample]) -> None:
        """Check a batch of all ranks, on every rank. Raises JobFailed if an agent keeps failing to start."""
        self._starts.check(samples)
        if self.episodes is not None and self.run.ranks.is_main:
            warn_of_unshared_tasks(samples)


def new_workload(episodes: EpisodeRunner | None) -> Workload:
    """Episodes if there are tools, and otherwise single responses."""
    return Responses() if episodes is None else Episodes(episodes)


def deal_requests(requests: Mapping[int, Request], world_size: int) -> list[list[int]]:
    """The keys of the requests that each rank generates.

    Responses to one prompt tend to be equally long, so a rank with whole groups of long ones would keep all others
    waiting. They are spread over the ranks, unless each rank would then spend more on the prompt than on its response.
    With many groups, it is enough that all ranks together would.
    """
    groups = [list(keys) for _, keys in groupby(requests, lambda key: id(requests[key].prompt))]
    pieces = []
    num_prefills = world_size if len(groups) >= MANY_GROUPS * world_size else 1
    for group in groups:
        request = requests[group[0]]
        stays_together = num_prefills * len(request.prompt) > request.max_new_tokens and len(groups) >= world_size
        pieces += [group] if stays_together else [[key] for key in group]
    dealt: list[list[int]] = [[] for _ in range(world_size)]
    for keys in sorted(pieces, key=len, reverse=True):  # single responses come last, and even out the ranks
        min(dealt, key=len).extend(keys)
    return list(map(sorted, dealt))


def response_limits(sampling: RolloutConfig, count: int, key: tuple[int, ...]) -> np.ndarray:
    """(count,) maximum length of each response: fixed, or drawn from generation.length_sampler by `key`."""
    if sampling.length_sampler is None:
        return np.full(count, sampling.max_new_tokens)
    low, high = sampling.length_sampler
    return np.random.default_rng(np.random.SeedSequence(key)).integers(low, high, size=count, endpoint=True)
