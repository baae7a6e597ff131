"""Generate a run's responses with the program's own scheduler, on counted engines and with a thread for each rank."""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest import mock

import torch

from harness.counted_engines import Tally
from rlhf_cli.data.prepare.prompts import Prompt
from rlhf_cli.data.sample import Sample
from rlhf_cli.distributed.ranks import Ranks
from rlhf_cli.rollout import driver
from rlhf_cli.rollout.jobs import request_for
from rlhf_cli.stages.ppo.flight import Flight, ResponseId, sample_number
from rlhf_cli.training.rl.evaluation.held_out import HeldOutPrompts
from rlhf_cli.training.rl.generation import SampleGenerator

WARM_UP = 3  # iterations, until the batches in flight have settled
MIN_TYPICAL = 6  # iterations after those, which stand for the rest of the run
LARGE_BATCH = 2048  # responses; without a lag, one such batch is typical enough


class Period(NamedTuple):
    """An iteration with the evaluation before it, or the last evaluation.

    Attributes:
        weight: How many periods of the whole run it stands for.
        generations: The tallies of all ranks, for each time that the engines were opened.
    """

    weight: float
    batch: list[Sample]
    held_out: list[Sample]
    generations: list[Sequence[Tally]]


class Threads:
    """Ranks that take turns from one collective to the next."""

    def __init__(self, world_size: int):
        self.world_size = world_size
        self.turn = threading.Lock()
        self.barrier = threading.Barrier(world_size)
        self.local = threading.local()
        self.values: list[Any] = [None] * world_size

    def gather(self, gathered: list[Any], value: Any) -> None:
        self.values[self.local.rank] = value
        self.turn.release()
        try:
            self.barrier.wait()
            gathered[:] = self.values
            self.barrier.wait()
        finally:
            self.turn.acquire()

    def run(self, work: Callable[[Ranks], list[Period]]) -> list[Period]:
        """Return the result of rank 0, or raise the first error of any rank."""

        def as_rank(rank: int) -> list[Period]:
            self.local.rank = rank
            try:
                with self.turn, torch.inference_mode():
                    return work(Ranks(rank, self.world_size, rank, torch.device("cpu")))
            except threading.BrokenBarrierError:  # another rank has failed
                return []
            except BaseException:
                self.barrier.abort()
                raise

        group = {"is_initialized": lambda: True, "get_world_size": lambda: self.world_size}
        with (
            mock.patch.multiple(torch.distributed, all_gather_object=self.gather, **group),
            mock.patch.object(driver, "Board", WaitingBoard),
            ThreadPoolExecutor(self.world_size) as pool,
        ):
            first, *_ = pool.map(as_rank, range(self.world_size))
        return first


class WaitingBoard:
    """A `Board` on which a rank that has finished learns at once how far the slowest one will come."""

    is_finished = True
    is_cancelled = False

    def report(self, state: str, position: int) -> None:
        self.furthest = max(driver.gather_objects(position))

    def update(self, position: int) -> None:
        """Nothing changes between reports."""


def iteration_weights(num_iterations: int, eval_interval: int, has_settled: bool) -> list[float]:
    """Return a weight for each iteration to simulate. The typical ones span whole intervals between evaluations."""
    interval = eval_interval or 1
    num_first = 0 if has_settled else WARM_UP
    num_typical = interval if has_settled else math.ceil(MIN_TYPICAL / interval) * interval
    if num_iterations <= num_first + num_typical:
        return [1.0] * num_iterations
    return [1.0] * num_first + [(num_iterations - num_first) / num_typical] * num_typical


def _ignore(*_: Any) -> None:
    pass


class Rank:
    """The generation of one rank, in the order of training/rl/loop.py."""

    def __init__(self, config: Any, prompts: Sequence[Prompt], held_out: Sequence[Prompt], engine: Any, ranks: Ranks):
        self.config = config
        self.engine = engine
        watch = SimpleNamespace(requested=False)
        run = SimpleNamespace(ranks=ranks, watch=watch, phase=_ignore, raise_if_stop_requested=_ignore)
        bundle = SimpleNamespace(template=SimpleNamespace(stop=()))
        models: Any = SimpleNamespace(config=config, run=run, bundle=bundle, rollout_engine=engine, is_resumed=False)
        self.generator = SampleGenerator(models, prompts)
        self.generator.take = cache(self.generator.take)
        self.held_out = HeldOutPrompts(SimpleNamespace(eval=held_out, eval_paths=[]), self.generator, models)
        self.flight = Flight(self.generator, config) if config.iterations.lag else None

    def periods(self) -> Iterator[Period]:
        config = self.config
        every = config.eval_interval(len(self.held_out.prompts))
        plan = config.iterations
        has_settled = every > 0 and not plan.lag and plan.num_responses >= LARGE_BATCH
        for iteration, weight in enumerate(iteration_weights(plan.num_iterations, every, has_settled)):
            is_due = iteration == 0 or (every > 0 and iteration % every == 0)
            if is_due and getattr(config, "generates_ahead", False):  # an earlier tree lacks it
                samples = self._batch(iteration, held_out=self.held_out.jobs)
                held_out = [samples.pop(key) for key in self.held_out.jobs]
            else:
                held_out = self.held_out.generate() if is_due else []
                samples = self._batch(iteration)
            yield self._period(weight, list(samples.values()), held_out)
        yield self._period(1.0, [], self.held_out.generate())

    def _period(self, weight: float, batch: list[Sample], held_out: list[Sample]) -> Period:
        by_rank = driver.gather_objects(list(self.engine.tallies))
        self.engine.tallies.clear()
        return Period(weight, batch, held_out, list(zip(*by_rank, strict=True)))

    def _batch(self, iteration: int, **further: Any) -> dict[int, Sample]:
        plan = self.config.iterations
        sampling = self.config.generation
        count = plan.num_responses // plan.group_size
        if self.flight is not None:
            wanted = {i: ResponseId(iteration * plan.num_responses + i) for i in range(plan.num_responses)}
            return self.flight.take(wanted, (iteration + 1) * count, iteration, _ignore, _ignore, **further)
        prompts = [prompt for prompt in self.generator.take(iteration * count, count) for _ in range(plan.group_size)]
        number = partial(sample_number, iteration, 0)
        requests = {i: request_for(prompt, number(i), sampling.max_new_tokens) for i, prompt in enumerate(prompts)}
        return self.generator.generate(prompts, requests, sampling, **further)


def generate_run(
    config: Any, prompts: Sequence[Prompt], held_out: Sequence[Prompt], new_engine: Callable[[], Any], world_size: int
) -> list[Period]:
    return Threads(world_size).run(lambda ranks: list(Rank(config, prompts, held_out, new_engine(), ranks).periods()))
