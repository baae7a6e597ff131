"""Score one batch of responses with all ranks."""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import nullcontext
from functools import partial
from typing import Any

import torch

from rlhf_cli.distributed.process import StopRequested
from rlhf_cli.distributed.ranks import Ranks, any_rank, gather_objects, long_work, out_of_memory
from rlhf_cli.errors import DataError, RlhfError, RunFailed
from rlhf_cli.reward.model.passes import texts_by_rank
from rlhf_cli.reward.model.source import ModelSource
from rlhf_cli.reward.rewards import Rewards
from rlhf_cli.reward.shaping import Scores
from rlhf_cli.reward.source import Progress, RewardSource, ScoredText
from rlhf_cli.reward.where import score_applicable

HEARTBEAT_SECONDS = 1.0
TEXTS_AT_ONCE = 4096  # in memory, for a source that scores each text on its own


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
    judges = [source for source, settings in called if settings.type == "judge"]
    models = [source for source, settings in called if settings.is_model]
    others = [source for source, _ in called if source not in (*judges, *models)]
    by_source = {source.name: torch.full((len(texts),), torch.nan, dtype=torch.float64) for source in rewards.sources}
    missing = {name: [i for i in range(len(texts)) if i not in known.get(name, ())] for name in by_source}
    configs = {source.name: settings for source, settings in called}

    def score(source: RewardSource, indices: Sequence[int], report: Progress) -> dict[int, float]:
        call = partial(source.score, gather=gather_results) if isinstance(source, ModelSource) else source.score
        values = score_applicable(configs[source.name], call, [texts[i] for i in indices], report)
        return dict(zip(indices, values, strict=True))

    def score_share(sources: Sequence[RewardSource]) -> tuple[dict[str, dict[int, float]], Any]:
        scores: dict[str, dict[int, float]] = {source.name: {} for source in sources}
        for source in sources:
            for indices in own_calls(source, texts, missing[source.name], ranks):
                scores[source.name] |= score(source, indices, progress)
        return scores, rewards.take_source_stats(skipped)

    def ask(judge: RewardSource, report: Progress) -> tuple[dict[str, dict[int, float]], Any]:
        return {judge.name: score(judge, missing[judge.name], report)}, rewards.take_source_stats(skipped)

    def record(scores: Mapping[str, Mapping[int, float]], stats: Any) -> None:
        rewards.add_stats(stats)
        for name, values in scores.items():
            by_source[name][list(values)] = torch.tensor(list(values.values()), dtype=torch.float64)

    record(known, {})
    for sources in filter(None, (others, *([model] for model in models))):  # apart, since a model needs all ranks
        for result in gather_results(partial(score_share, sources), is_long=sources is others and ranks.world_size > 1):
            record(*result)
    for judge in judges:
        record(*on_main_rank(partial(ask, judge), ranks, progress))
    return rewards.combine(texts, by_source)


def own_calls(source: RewardSource, texts: Sequence[ScoredText], missing: list[int], ranks: Ranks) -> list[list[int]]:
    """The indices in each of this rank's calls of a source. Ranks take its `calls` in turn, or else single texts."""
    if isinstance(source, ModelSource):
        return [texts_by_rank(texts, missing, ranks.world_size)[ranks.rank]]
    calls = source.calls(texts) if hasattr(source, "calls") else None
    if calls is None:
        mine = missing[ranks.rank :: ranks.world_size]
        return [mine[start : start + TEXTS_AT_ONCE] for start in range(0, max(1, len(mine)), TEXTS_AT_ONCE)]
    wanted = set(missing)
    return [[i for i in range(call.start, call.stop) if i in wanted] for call in calls[ranks.rank :: ranks.world_size]]


def total_metrics(rewards: Rewards) -> dict[str, float]:
    """The sources' metrics over all ranks, for `rlhf score`. Must be called on all ranks."""
    if not rewards.has_judge:  # each rank has scored parts of its own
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
