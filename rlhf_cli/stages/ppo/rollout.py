"""Generate and score the samples of a PPO or GRPO iteration, replacing those that rules or equal rewards rule out."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, nullcontext
from dataclasses import replace
from typing import NamedTuple

from torch import Tensor

from rlhf_cli.data.prepare.prompts import Prompt
from rlhf_cli.data.sample import Sample
from rlhf_cli.ops.ranking import equal_groups
from rlhf_cli.reward.rules import rule_names
from rlhf_cli.reward.shaping import Response, RunningMoments, Scores, discarding_rules, shape
from rlhf_cli.rollout.jobs import Job, request_for
from rlhf_cli.stages.ppo.flight import Flight, ResponseId, sample_number
from rlhf_cli.stages.ppo.state import PpoLoop
from rlhf_cli.training.rl import scoring
from rlhf_cli.training.rl.early_rewards import EarlyRewards
from rlhf_cli.training.rl.generation import response_limits

ATTEMPTS = 8  # to get a response that no rule discards


class Generated(NamedTuple):
    """Responses without scores.

    Attributes:
        samples: Whole groups, each in consecutive rows.
        cursor: How many prompts the run has taken, including those for these samples.
        redrawn: How many responses each rule has discarded.
        early: The rewards that are at work on them in the background.
    """

    samples: list[Sample]
    cursor: int
    redrawn: dict[str, int]
    early: EarlyRewards


class Rollout(NamedTuple):
    """The scored samples of one iteration. metrics: about the samples that were replaced."""

    samples: list[Sample]
    scores: Scores
    cursor: int
    metrics: dict[str, float]


def generate_rollout(
    loop: PpoLoop, flight: Flight | None, stack: ExitStack, cursor: int, size: int | None = None, number: int = 0
) -> Generated:
    """Generate `size` responses, by default rollout_batch_size, or take those of `loop.ahead`. Raises StopRequested.

    Args:
        stack: Holds the background rewards, and an engine that stays awake for replacements, until they are scored.
        cursor: The number of prompts taken so far.
        number: Counts the calls within the iteration, so that each samples with other noise.
    """
    config = loop.config
    group_size = config.iterations.group_size
    ids = [ResponseId(cursor * group_size + i) for i in range(size or config.iterations.num_responses)]

    def prompt_of(index: int) -> Prompt:
        return loop.generator.take(ids[index].number // group_size, 1)[0]

    rewards_use_gpu = any(source.kind.may_use_gpu for source in config.reward.sources)
    if number == 0 and config.ppo.drop_equal_groups and not rewards_use_gpu:
        stack.enter_context(_awake(loop))
    is_ahead = bool(loop.ahead) and number == 0
    is_finished = flight is not None and not flight.needs_engine(ids)
    early = stack.enter_context(closing(EarlyRewards(loop.models, [range(len(ids))], group_size, prompt_of)))
    with nullcontext() if is_ahead or is_finished else _awake(loop):
        samples, cursor, redrawn = generate_batch(loop, flight, ids, number, early)
    loop.clock.lap("generate")
    loop.run.phase("scoring")
    if early.scorers:
        early.start_rest(samples)
    return Generated(samples, cursor, redrawn, early)


def score_rollout(loop: PpoLoop, flight: Flight | None, generated: Generated) -> Rollout:
    """Score an iteration's responses, and replace the groups with equal scores. Raises StopRequested."""
    samples, cursor, redrawn, early = generated
    by_source = scoring.source_values(loop.models, samples, early)
    metrics: dict[str, float] = {}
    if loop.config.ppo.compares_groups:
        cursor, metrics = replace_equal_groups(loop, flight, samples, by_source, cursor)
    metrics |= {f"rules/{name}_redrawn": float(count) for name, count in redrawn.items()}
    return Rollout(samples, _shape(loop, samples, by_source), cursor, metrics)


def generate_batch(
    loop: PpoLoop, flight: Flight | None, ids: list[ResponseId], number: int, early: EarlyRewards
) -> tuple[list[Sample], int, dict[str, int]]:
    """Generate these responses. Those that a rule discards are replaced, also in `ids`. See `generate_rollout`."""
    config = loop.config
    rules = config.reward.rules
    size = len(ids)
    group_size = config.iterations.group_size
    cursor = ids[-1].number // group_size + 1

    def on_sample(index: int, sample: Sample) -> None:
        if not discarding_rules(config.scoring, Response.of(sample)):
            early.add(index, sample)

    samples: dict[int, Sample] = {}
    redrawn = {n: 0 for n, rule in zip(rule_names(rules), rules, strict=True) if rule.action == "discard"}
    missing = list(range(size))
    for attempt in range(number * ATTEMPTS, (number + 1) * ATTEMPTS):
        if attempt == 0 and loop.ahead:
            newest = loop.ahead
        else:
            newest = _generate(loop, flight, ids, missing, cursor, attempt, on_sample, early.poll)
        samples |= newest
        discarded_by = {i: discarding_rules(config.scoring, Response.of(sample)) for i, sample in newest.items()}
        for name in redrawn:
            redrawn[name] += sum(name in names for names in discarded_by.values())
        missing = [i for i, names in discarded_by.items() if names]
        if not missing:
            return [replace(samples[i], group=i // group_size) for i in range(size)], cursor, redrawn
        for i in missing:
            if group_size == 1:  # another prompt may be easier to answer
                ids[i] = ResponseId(cursor)
                cursor += 1
            else:
                ids[i] = ids[i]._replace(attempt=ids[i].attempt + 1)
    raise scoring.CollectingFailed(
        f"after {ATTEMPTS} attempts {len(missing)} of {size} responses still hit a rule with action: discard"
        f" ({', '.join(f'{n} {c} times' for n, c in redrawn.items())}); the last one is"
        f" {samples[missing[0]].text[:80]!r}. Loosen reward.rules, or use action: score"
    )


def generate_ahead(loop: PpoLoop, flight: Flight | None, held_out: Mapping[int, Job]) -> dict[int, Sample]:
    """Make the next iteration's first attempt of `generate_batch`, together with the held-out jobs."""
    plan = loop.config.iterations
    ids = [ResponseId(loop.state.cursor * plan.group_size + i) for i in range(plan.num_responses)]
    cursor = ids[-1].number // plan.group_size + 1
    return _generate(loop, flight, ids, range(len(ids)), cursor, attempt=0, held_out=held_out)


def _generate(
    loop: PpoLoop,
    flight: Flight | None,
    ids: Sequence[ResponseId],
    missing: Sequence[int],
    cursor: int,
    attempt: int,
    on_sample: Callable[[int, Sample], object] = lambda index, sample: None,
    on_poll: Callable[[], object] = lambda: None,
    held_out: Mapping[int, Job] = {},
) -> dict[int, Sample]:
    """Generate the responses at the `missing` indices of `ids`. See `Flight.take` for the other arguments."""
    config = loop.config
    iteration = loop.state.iteration
    if flight is not None:
        return flight.take({i: ids[i] for i in missing}, cursor, iteration, on_sample, on_poll, held_out)
    prompts = [loop.generator.take(each.number // config.iterations.group_size, 1)[0] for each in ids]
    limits = response_limits(config.generation, len(ids), (config.train.seed, iteration, attempt))
    requests = {i: request_for(prompts[i], sample_number(iteration, attempt, i), int(limits[i])) for i in missing}
    return loop.generator.generate(prompts, requests, config.generation, on_sample, on_poll, iteration, held_out)


def replace_equal_groups(
    loop: PpoLoop, flight: Flight | None, samples: list[Sample], by_source: dict[str, Tensor], cursor: int
) -> tuple[int, dict[str, float]]:
    """Replace the groups with equal scores in `samples` and `by_source` (ppo.drop_equal_groups). Raises StopRequested.

    Returns:
        The number of prompts taken by then, and the fraction of such groups before and after.
    """

    def is_equal(samples: Sequence[Sample], by_source: Mapping[str, Tensor]) -> Tensor:
        scores = _shape(loop, samples, by_source)
        return equal_groups(scores.task_score, scores.groups)

    ppo = loop.config.ppo
    group_size = ppo.group_size
    rows = is_equal(samples, by_source).nonzero()[:, 0]
    before = len(rows) / len(samples)
    for number in range(1, ppo.drop_equal_groups + 1):
        if not len(rows):
            break
        count = num_replacements(len(rows) // group_size, 1 - before, len(samples) // group_size)
        loop.clock.lap("score")
        with ExitStack() as stack:
            replacements, cursor, _, early = generate_rollout(loop, flight, stack, cursor, count * group_size, number)
            newest = scoring.source_values(loop.models, replacements, early)
        chosen = is_equal(replacements, newest).argsort(stable=True)[: len(rows)]  # whole groups, useful ones first
        for name, values in by_source.items():
            values[rows] = newest[name][chosen]
        for row, source in zip(rows.tolist(), chosen.tolist(), strict=True):
            samples[row] = replace(replacements[source], group=samples[row].group)
        rows = is_equal(samples, by_source).nonzero()[:, 0]
    return cursor, {"rollout/equal_groups": before, "rollout/equal_groups_kept": len(rows) / len(samples)}


def num_replacements(missing: int, useful_rate: float, limit: int) -> int:
    """How many groups to generate, at most `limit`, so that `missing` of them probably have unequal rewards.

    Each round waits for its longest response, so one large round is faster than several small ones. The margin is one
    standard deviation of the number of groups that it takes.
    """
    if useful_rate == 0:
        return limit
    return min(limit, math.ceil((missing + math.sqrt(missing * (1 - useful_rate))) / useful_rate))


def _awake(loop: PpoLoop) -> AbstractContextManager[object]:
    engine = loop.models.rollout_engine
    engine.sync_weights()
    return engine.awake()


def _shape(loop: PpoLoop, samples: Sequence[Sample], by_source: Mapping[str, Tensor]) -> Scores:
    responses = [Response.of(sample) for sample in samples]
    return shape(loop.config.scoring, by_source, responses, RunningMoments(**loop.state.moments or {}))
