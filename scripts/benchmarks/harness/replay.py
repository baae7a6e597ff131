"""Run a stage's loop as rank 0 of many, with responses that are cut from a text and models that compute nothing.

All of rank 0's work in an iteration counts, including its part of divided work and unpickling the other ranks' results.
The generation engine (decoding steps, stops and text), background grading, evaluations, checkpoints and transfers do
not. Whatever stands in for a device or another rank runs while the stopwatch is paused.
"""

from __future__ import annotations

import gc
import importlib
import math
import os
import pickle
import sys
from collections import namedtuple
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import torch

from harness.probe import job_from_argv
from harness.stopwatch import Stopwatch
from rlhf_cli import cli
from rlhf_cli.common.files import read_yaml
from rlhf_cli.data.batches import IGNORED
from rlhf_cli.data.prepare.prompts import Prompt
from rlhf_cli.data.sample import Sample
from rlhf_cli.data.token_budget import TokenBudget
from rlhf_cli.distributed.engine import Engine
from rlhf_cli.distributed.process import STORE_VARIABLE, RankProcess, StopListener
from rlhf_cli.options.automatic.lengths import Trials
from rlhf_cli.options.schema import STAGES, from_file
from rlhf_cli.reward.background import BackgroundScorer
from rlhf_cli.reward.model.source import ModelSource
from rlhf_cli.reward.rewards import Rewards
from rlhf_cli.reward.source import Stats
from rlhf_cli.rollout import driver
from rlhf_cli.rollout.generation import Counts
from rlhf_cli.rollout.jobs import Job, Progress
from rlhf_cli.rollout.request import NOTHING
from rlhf_cli.rollout.stops import find_stops, finished_response
from rlhf_cli.stages.ppo.flight import IN_FLIGHT
from rlhf_cli.training.rl import early_rewards, generation, passes
from rlhf_cli.training.rl import loop as rl_loop
from rlhf_cli.training.rl.micro_batches import Batching

LENGTH_SIGMA = 0.7
PASS_TOKENS = 1038  # the fixed cost of a pass at 8B
SURPRISAL = 0.3  # the mean of a token, in nats
# With ppo.lag: the generated fraction of even and of odd responses, by the iterations until they are trained on.
PROGRESS = {0: (1.0, 1.0), 1: (1.0, 0.5), 2: (0.5, 0.0)}

Predicted = namedtuple("Predicted", ["logprobs", "entropy"])
stopwatch = Stopwatch()


def stub(owner: Any, **replacements: Any) -> None:
    """Replace attributes for good. It fails if one has been renamed."""
    mock.patch.multiple(owner, **replacements).start()


def before(owner: Any, name: str, action: Callable[..., object]) -> None:
    """Call `action` with the positional arguments of each call of a function, without counting its time."""
    function = getattr(owner, name)

    def wrapped(*args: Any, **kwargs: Any) -> Any:
        with stopwatch.paused():
            action(*args)
        return function(*args, **kwargs)

    stub(owner, **{name: wrapped})


def ignore(*_: Any, **__: Any) -> None:
    pass


class ReplayedEngines:
    """The generation of all ranks. A response depends only on its key and its iteration."""

    def __init__(self, loop: rl_loop.IterationLoop, mean_length: int):
        bundle = loop.models.bundle
        self.loop = loop
        self.mean_length = mean_length
        self.tokens = np.load("tokens.npy")
        self.stops = find_stops(loop.models.policy.module, bundle.tokenizer, bundle.template.stop)
        self.eos_id = bundle.tokenizer.eos_token_id
        is_math = loop.config.reward.sources[0].type == "math"
        texts = ("<think>\n", "\n</think>\n\nThe answer is \\boxed{18}.") if is_math else ("Well", ".")
        self.opening, self.ending = (bundle.tokenizer.encode(text, add_special_tokens=False) for text in texts)
        self.prompts: Mapping[int, Prompt] = {}
        self.pickles: list[bytes] = []

    def install(self) -> None:
        before(self.loop.generator, "run_jobs", self._note_prompts)
        stub(driver, run_jobs=self._run_jobs)
        stub(generation, gather_objects=self._gather)

    def _note_prompts(self, workload: Any, jobs: Any, prompts: Mapping[int, Prompt], *_: Any) -> None:
        self.prompts = prompts

    def _run_jobs(
        self, engine: Any, workload: Any, jobs: Mapping[int, Job], *_: Any, on_sample: Callable[..., object], **__: Any
    ) -> driver.Outcome:
        with stopwatch.paused():
            keys = [key for key in self.prompts if key not in jobs]
            num_others = self.loop.run.ranks.world_size - 1
            self.pickles = [self._of_other_rank(keys[i::num_others], on_sample) for i in range(num_others)]
            own = self._outcome(jobs)
        for key, sample in own.samples.items():
            on_sample(key, sample)
        return own

    def _of_other_rank(self, keys: list[int], on_sample: Callable[..., object]) -> bytes:
        outcome = self._outcome(keys)
        for key, sample in outcome.samples.items():
            on_sample(key, sample)  # RAFT stores it
            outcome.samples[key] = replace(sample, prompt=sample.prompt._replace(columns={}))
        return pickle.dumps(outcome)

    def _gather(self, own: driver.Outcome) -> list[driver.Outcome]:
        pickles = [pickle.dumps(own), *self.pickles]
        self.pickles = []
        return list(map(pickle.loads, pickles))

    def _outcome(self, keys: Iterable[int]) -> driver.Outcome:
        outcome = driver.Outcome({}, {}, Counts())
        for key in keys:
            if (response := self._response(key)) is not None:
                (outcome.samples if isinstance(response, Sample) else outcome.unfinished)[key] = response
        return outcome

    def _response(self, key: int) -> Sample | Progress | None:
        """None if the response has not started, or has ended in an earlier iteration."""
        config = self.loop.config
        iteration = self.loop.state.iteration
        lag = config.iterations.lag if key < generation.TRIALS else 0  # larger keys are held out
        batch = key >> 32 if lag else iteration
        rng = np.random.default_rng([batch, key])
        length = math.ceil(rng.lognormal(math.log(self.mean_length) - LENGTH_SIGMA**2 / 2, LENGTH_SIGMA))
        text = self.tokens.take(rng.integers(len(self.tokens)) + np.arange(length), mode="wrap")
        tokens = np.concatenate([self.opening, text, self.ending, [self.eos_id]])[: config.generation.max_new_tokens]
        sampled = NOTHING
        for version in range(max(0, batch - lag), iteration + 1):
            new = tokens[len(sampled.token_ids) : int(len(tokens) * PROGRESS[batch - version][key % 2])]
            sampled = sampled.extended(new, -rng.exponential(SURPRISAL, len(new)), version)
        if iteration not in sampled.versions:
            return None
        if len(sampled.token_ids) < len(tokens):
            return Progress(sampled)
        state = self.stops.num_open + 1 if tokens[-1] == self.eos_id else 0
        return Sample.from_response(self.prompts[key], finished_response(self.stops, sampled, state, True))


@stopwatch.paused()
def forward(*_: Any, targets: Any = None, last: Any = None, logprobs: bool = False, **__: Any) -> Any:
    """The output of any model: scores, log-probabilities or a loss."""
    if targets is None:
        return torch.full((len(last), 1), 0.1, requires_grad=True)
    values = torch.full((int((targets != IGNORED).sum()),), -SURPRISAL, requires_grad=True)
    return Predicted(values, -values) if logprobs else -values.sum()


def replace_models(loop: rl_loop.IterationLoop) -> None:
    stub(Engine, forward=forward, backward=ignore, step=lambda *_: 1.0)
    stub(loop.models.reference.module, forward=forward)
    stub(loop.models, dtype=torch.bfloat16)  # in fp32, the engine's log-probabilities would save a pass
    stub(loop.peak, utilization=lambda flops: 0.0)
    stub(loop.checkpointer, keep_weights=lambda *_: True)


def replace_rewards(loop: rl_loop.IterationLoop) -> None:
    """Rank 0 prepares the inputs of its own responses, and all responses get random scores."""
    rng = np.random.default_rng(0)
    responses = range(loop.config.iterations.num_responses)

    def invent_scores(rewards: Rewards, texts: Any, by_source: dict[str, torch.Tensor]) -> None:
        scores = rng.normal(size=len(texts))
        for values in by_source.values():
            values.copy_(torch.from_numpy(scores if rewards.config.sources[0].is_model else scores > 0))

    before(Rewards, "combine", invent_scores)
    stub(ModelSource, _scores=forward)
    stub(BackgroundScorer, add=ignore, finish=lambda *_: (dict.fromkeys(responses, 0.0), Stats()))
    stub(early_rewards, gather_objects=lambda added: [responses if added else ()])


def divide_mapped_work(loop: rl_loop.IterationLoop) -> None:
    """Replace `map_over_ranks`, which would find only one rank in the process group."""

    def map_over_ranks(function: Callable[[Any], Any], items: Sequence[Any]) -> list[Any]:
        world_size = loop.run.ranks.world_size

        def sent_by(rank: int) -> bytes:
            return pickle.dumps([function(item) for item in items[rank::world_size]])

        pickles = [sent_by(0)]
        with stopwatch.paused():
            pickles += map(sent_by, range(1, world_size))
        by_rank = list(map(pickle.loads, pickles))
        return [by_rank[index % world_size][index // world_size] for index in range(len(items))]

    for name, module in list(sys.modules.items()):
        if name.startswith("rlhf_cli.") and "map_over_ranks" in vars(module):
            stub(module, map_over_ranks=map_over_ranks)


def measure_iterations(loop: rl_loop.IterationLoop, job: dict[str, Any]) -> None:
    """After a first iteration, record one for each number of ranks of the job, and then end the process."""
    name = job["command"][0].upper()
    world_sizes = job["ranks"]
    in_flight = loop.checkpointer._parts().get(IN_FLIGHT)
    owners = [loop.run, *loop.models.trained, *([in_flight.write.__self__] if in_flight else [])]

    def begin_iteration(world_size: int) -> None:
        for owner in owners:
            owner.ranks = owner.ranks._replace(world_size=world_size)
        stopwatch.restart()

    def after_iteration(iteration: int, **_: Any) -> None:
        if iteration > 1:
            size = f"{loop.config.iterations.num_responses:,} responses, {loop.run.ranks.world_size} ranks"
            stopwatch.record(f"{name} iteration, {size}", stopwatch.seconds)
        elif job["profile"]:
            stopwatch.start_profile()
        if iteration > len(world_sizes):
            finish()
        begin_iteration(world_sizes[iteration - 1])

    def finish() -> None:
        if in_flight:
            stopwatch.restart()
            in_flight.write(loop.run.run_dir)
            stopwatch.record(f"storing {name}'s responses in flight", stopwatch.seconds)
        stopwatch.write(job["output"])
        sys.exit()

    stub(loop, _evaluate_if_due=stopwatch.paused()(loop._evaluate_if_due))
    stub(loop.checkpointer, after_step=after_iteration)
    begin_iteration(world_sizes[0])


def main(job: dict[str, Any]) -> None:
    def start_replay(loop: rl_loop.IterationLoop, *_: Any) -> None:
        ReplayedEngines(loop, job["mean_length"]).install()
        replace_models(loop)
        replace_rewards(loop)
        divide_mapped_work(loop)
        measure_iterations(loop, job)

    with mock.patch("rlhf_cli.launch.job.run_job", side_effect=SystemExit), suppress(SystemExit):
        cli.main(job["command"])  # only to write the run's configuration
    run_dir = Path(job["output"]).resolve()
    stage = STAGES[read_yaml(run_dir / "config.yaml")["stage"]]
    config = from_file(stage.config, run_dir / "config.yaml")
    module = importlib.import_module(stage.module)
    gc.freeze()  # as a rank does after its imports

    batching = Batching(8, TokenBudget(config.train.token_budget, PASS_TOKENS), share_prompts=True)
    stub(passes, choose_batching=lambda models: batching)
    startup = sys.modules.get("rlhf_cli.training.rl.startup", rl_loop)  # an older baseline has it in the loop
    stub(startup, try_largest_pass=ignore)
    stub(Trials, lengths=lambda trials, limit: [1])
    before(rl_loop.IterationLoop, "train", start_replay)
    os.environ.update({"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1", STORE_VARIABLE: str(run_dir / "ranks")})
    module.run(config, run_dir, RankProcess(0, 1, sys.stdout, StopListener(run_dir, 0)))
    sys.exit("the run has ended before all iterations were measured")


if __name__ == "__main__":
    main(job_from_argv())
