"""Score one batch of responses with all ranks."""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import nullcontext
from functools import partial
from typing import Any

import torch

from rlhf_cli.common.lazy_map import LazyMap
from rlhf_cli.distributed.process import StopRequested
from rlhf_cli.distributed.ranks import Ranks, any_rank, gather_objects, long_work, out_of_memory
from rlhf_cli.errors import DataError, RlhfError, RunFailed
from rlhf_cli.reward.model.passes import texts_by_rank
from rlhf_cli.reward.model.source import ModelSource
from rlhf_cli.reward.rewards import Rewards
from rlhf_cli.reward.shaping import Scores
from rlhf_cli.reward.source import Progress, RewardSource, ScoredText, group_indices, pack_groups
from rlhf_cli.reward.where import score_applicable

HEARTBEAT_SECONDS = 1.0
TEXTS_AT_ONCE = 4096  # in a rank's memory, unless the source has its own `calls`


def score_on_all_ranks(
    rewards: Rewards,
    texts: Sequence[ScoredText],
    ranks: Ranks,
    progress: Progress,
    known: Mapping[str, Mapping[int, float]] = {},
    skipped: Collection[str] = (),
) -> Scores:
    """Score the same texts on all ranks. Every rank gets all scores and stats, or raises the same error.

    Functions and servers get the same calls as on one rank; see `own_calls`. Only rank 0 calls a judge, so that it sees
    whole groups, its `parallel` is a total, and one process stores its verdicts.

    Args:
        progress: Called with this rank's share of the work that is done. It may raise StopRequested.
        known: By source, the scores of the texts with these indices, which are not computed again.
        skipped: The sources that are not touched. Their scores are NaN unless they are known.
    """
    called = [pair for pair in zip(rewards.sources, rewards.config.sources, strict=True) if pair[0].name not in skipped]
    judges = [source for source, settings in called if settings.kind.is_central]
    models = [source for source, settings in called if settings.is_model]
    others = [source for source, _ in called if source not in (*judges, *models)]
    by_source = {source.name: torch.full((len(texts),), torch.nan, dtype=torch.float64) for source in rewards.sources}
    missing = {name: [i for i in range(len(texts)) if i not in known.get(name, ())] for name in by_source}
    configs = {source.name: settings for source, settings in called}

    def score(source: RewardSource, indices: Sequence[int], report: Progress, **options: Any) -> dict[int, float]:
        call = partial(source.score, **options)
        values = score_applicable(configs[source.name], call, [texts[i] for i in indices], report)
        return dict(zip(indices, values, strict=True))

    def score_share() -> tuple[dict[str, dict[int, float]], Any]:
        scores: dict[str, dict[int, float]] = {source.name: {} for source in others}
        for source in others:
            for indices in own_calls(source, texts, missing[source.name], ranks):
                scores[source.name] |= score(source, indices, progress)
        return scores, rewards.take_source_stats(skipped)

    def ask(source: RewardSource, indices: Sequence[int], report: Progress, **options: Any) -> tuple[Any, Any]:
        return {source.name: score(source, indices, report, **options)}, rewards.take_source_stats(skipped)

    def record(scores: Mapping[str, Mapping[int, float]], stats: Any) -> None:
        rewards.add_stats(stats)
        for name, values in scores.items():
            by_source[name][list(values)] = torch.tensor(list(values.values()), dtype=torch.float64)

    record(known, {})
    for result in gather_results(score_share, is_long=ranks.world_size > 1) if others else ():
        record(*result)
    for model in models:
        for indices in own_calls(model, texts, missing[model.name], ranks):  # apart, since each call needs all ranks
            for result in gather_results(partial(ask, model, indices, progress, gather=gather_results)):
                record(*result)
    for judge in judges:
        parts = _in_whole_groups(texts, missing[judge.name])
        for indices in parts:
            record(*on_main_rank(partial(ask, judge, indices, is_part=indices is not parts[-1]), ranks, progress))
    return rewards.combine(texts, by_source)


def own_calls(source: RewardSource, texts: Sequence[ScoredText], missing: list[int], ranks: Ranks) -> list[list[int]]:
    """The indices in each of this rank's calls of a source. Ranks take its `calls` in turn, or else single texts."""
    if isinstance(source, ModelSource):
        parts = _in_parts(missing, TEXTS_AT_ONCE * ranks.world_size)
        return [texts_by_rank(texts, part, ranks.world_size)[ranks.rank] for part in parts]
    calls = source.calls(texts) if hasattr(source, "calls") else None
    if calls is None:
        return _in_parts(missing[ranks.rank :: ranks.world_size], TEXTS_AT_ONCE)
    wanted = set(missing)
    return [[i for i in range(call.start, call.stop) if i in wanted] for call in calls[ranks.rank :: ranks.world_size]]


def _in_parts(indices: list[int], size: int) -> list[list[int]]:
    """Cut the indices into parts of `size`. There is always one."""
    return [indices[start : start + size] for start in range(0, max(1, len(indices)), size)]


def _in_whole_groups(texts: Sequence[ScoredText], indices: list[int]) -> list[list[int]]:
    """Cut the indices between groups, into parts of up to `TEXTS_AT_ONCE`. There is always one."""
    groups = group_indices(LazyMap(texts.__getitem__, indices))
    return [indices[part] for part in pack_groups(map(len, groups), TEXTS_AT_ONCE)] or [[]]


def total_metrics(rewards: Rewards) -> dict[str, float]:
    """The sources' metrics over all ranks, for `rlhf score`. Must be called on all ranks."""
    if not rewards.has_central_source:  # each rank has scored parts of its own
        by_rank = gather_objects(dict(rewards.stats))
        rewards.stats.clear()
        for stats in by_rank:
            rewards.add_stats(stats)
    rewards.stats.pop("", None)  # unscored responses are counted in the output, which includes earlier starts
    return rewards.take_metrics()


def gather_results[T](work: Callable[[], T], is_long: bool = False) -> list[T]:
    """Run `work` on all ranks and return every result. If it fails or is stopped on one rank, all ranks raise.

    A rank that runs out of memory raises at once, and alone.

    Args:
        is_long: It may exceed `launch.timeout`, and has no collective.
    """
    result: Any
    with long_work() if is_long else nullcontext():
        try:
            result = work()
        except RlhfError as error:  # as one of two plain classes, which survive pickling
            if out_of_memory(error):
                raise
            result = DataError(str(error)) if isinstance(error, DataError) else RunFailed(str(error))
        except StopRequested:
            result = StopRequested()
    results = gather_objects(result)
    for kind in (RlhfError, StopRequested):
        for outcome in results:
            if isinstance(outcome, kind):
                raise outcome
    return results


def on_main_rank[T](work: Callable[[Progress], T], ranks: Ranks, progress: Progress) -> T:
    """Run `work` on rank 0 and return its result on all ranks.

    The ranks meet once a second meanwhile. Waiting in a single collective would hit `launch.timeout` when a server is
    slow, and would not notice a stop request on another rank.

    Args:
        work: Gets a callback to report progress to, which raises StopRequested when it should stop.
        progress: Called with 1/R of the reported work, like a rank's share of any other source.
    """
    stopping = threading.Event()
    done = 0
    shown = 0

    def report(count: int) -> None:
        nonlocal done
        done += count
        if stopping.is_set():
            raise StopRequested

    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(work, report) if ranks.is_main else None
        try:
            while any_rank(future is not None and bool(wait([future], HEARTBEAT_SECONDS).not_done)):
                share = done // ranks.world_size - shown
                shown += share
                if any_rank(_asks_to_stop(progress, share)):
                    stopping.set()
        finally:
            stopping.set()
    result: Any = gather_results(lambda: future and future.result())[0]
    _asks_to_stop(progress, done // ranks.world_size - shown)  # the caller's next check sees a late request
    return result


def _asks_to_stop(progress: Progress, count: int) -> bool:
    try:
        progress(count)
    except StopRequested:
        return True
    return False
