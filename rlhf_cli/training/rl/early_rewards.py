"""Start the rewards that wait on another process (a judge, a server, code, math) as the responses of a batch end.

Each rank grades the code and math of its own responses. A server's requests are dealt out as in reward/distributed.py,
and only rank 0 calls a judge, so for these the ranks pass their responses on through files in the run directory.

A user's function never starts early: it may need the main thread, the GPU, collectives or the whole batch.
"""

from __future__ import annotations

import json
import shutil
import time
import uuid
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial

from rlhf_cli.data.prepare.prompts import Prompt
from rlhf_cli.data.sample import Sample
from rlhf_cli.distributed.ranks import broadcast_object, gather_objects
from rlhf_cli.reward.background import BackgroundScorer
from rlhf_cli.reward.distributed import gather_results, on_main_rank
from rlhf_cli.reward.judge.source import JudgeSource
from rlhf_cli.reward.source import Progress, ScoredText, Stats, pack_groups, scored_response
from rlhf_cli.reward.where import score_applicable
from rlhf_cli.rollout import storage
from rlhf_cli.training.rl.models import Models

FOLDER = ".judging"
POLL_SECONDS = 0.2


class EarlyRewards:
    """The rewards of one batch, by the index of the response. All ranks create, finish and close it.

    Args:
        parts: The responses to score, in the order in which `finish` returns them. No call mixes two parts.
        prompt_of: The prompt of a response.

    Attributes:
        priorities: For `Request.priority`, so that the groups of one call are generated at the same time.
    """

    def __init__(self, models: Models, parts: Sequence[range], group_size: int, prompt_of: Callable[[int], Prompt]):
        self.format = models.format
        self.group_size = group_size
        self.prompt_of = prompt_of
        self.ranks = models.run.ranks
        self.rewards = models.rewards
        self.unfinished = list(parts)
        self._part_of = {index: part.start for part in parts for index in part}
        self._added: set[int] = set()
        self.priorities: dict[int, int] = {}
        self.local: list[BackgroundScorer] = []
        self.servers: list[BackgroundScorer] = []
        self.judges: list[BackgroundScorer] = []
        self._texts: dict[int, ScoredText] = {}
        # For each response, the calls of this rank that wait for it.
        self._calls: defaultdict[int, list[tuple[BackgroundScorer, range]]] = defaultdict(list)
        rewards = models.rewards.subset(held_out_only=False)
        for source, settings in zip(rewards.sources, rewards.config.sources, strict=True):
            method = partial(source.score, is_part=True) if isinstance(source, JudgeSource) else source.score
            score = partial(score_applicable, settings, method)
            if settings.kind.is_central:
                self.judges.append(BackgroundScorer(source, joins=True, score=score))
                if self.ranks.is_main:
                    self._expect(self.judges[-1], 1, is_strict=settings.mode == "score", step=1)
            elif settings.kind.is_batched and not settings.kind.is_local:
                self.servers.append(BackgroundScorer(source, joins=False, score=score))
                self._expect(self.servers[-1], rewards.config.batch_size, is_strict=True, step=self.ranks.world_size)
            elif settings.kind.has_workers:
                self.local.append(BackgroundScorer(source, joins=True, score=score))
        self.folder = None
        if (self.servers or self.judges) and self.ranks.world_size > 1:
            # A name of its own, so that no file of a killed run is read.
            self.folder = models.run.run_dir / FOLDER / broadcast_object(uuid.uuid4().hex)
        self._offsets = {rank: 0 for rank in range(self.ranks.world_size) if rank != self.ranks.rank}
        self._next_poll = 0.0

    @property
    def scorers(self) -> list[BackgroundScorer]:
        return [*self.local, *self.servers, *self.judges]

    @property
    def busy(self) -> list[str]:
        """The sources that may be at work in their threads."""
        return [scorer.name for scorer in self.scorers if self.unfinished]

    def add(self, index: int, sample: Sample) -> None:
        """Start a response that will be in the batch. Call it on one rank."""
        if not self.scorers or index not in self._part_of:
            return
        self._added.add(index)
        text = self._text(index, sample)
        for scorer in self.local:
            scorer.add(self._part_of[index], {index: text})
        self._start_calls(index, text)
        if self.folder is not None:
            try:
                self.folder.mkdir(parents=True, exist_ok=True)
                with (self.folder / f"{self.ranks.rank}.jsonl").open("a", encoding="utf-8") as file:
                    file.write(storage.response_line(index, sample))
            except OSError:
                self.folder = None  # the rest starts when the batch is complete

    def poll(self) -> None:
        """Start the calls that waited for the other ranks' new responses."""
        if self.folder is None or not self._calls or time.monotonic() < self._next_poll:
            return
        self._next_poll = time.monotonic() + POLL_SECONDS
        for rank, offset in self._offsets.items():
            with suppress(OSError), (self.folder / f"{rank}.jsonl").open("rb") as file:
                file.seek(offset)
                for line in file.read().split(b"\n")[:-1]:
                    self._offsets[rank] += len(line) + 1
                    row = json.loads(line)
                    index = row["sample"]
                    if index in self._calls:
                        self._start_calls(index, self._text(index, storage.sample_of(self.prompt_of(index), row)))

    def start_rest(self, samples: Sequence[Sample]) -> None:
        """Start whatever is left, now that every rank has the whole batch. All ranks call it, before `finish`."""
        if self.local:
            left = sorted(set(self._part_of).difference(*gather_objects(self._added)))
            for index in left[self.ranks.rank :: self.ranks.world_size]:
                for scorer in self.local:
                    scorer.add(self._part_of[index], {index: self._text(index, samples[index])})
        for index in sorted(self._calls):
            self._start_calls(index, self._text(index, samples[index]))

    def finish(self, progress: Progress) -> dict[str, dict[int, float]]:
        """Wait for the next part, and add its stats to those of the rewards. Raises as `score_on_all_ranks`.

        Returns:
            On every rank, each source's scores by the index within the part.
        """
        first = self.unfinished.pop(0).start
        known: dict[str, dict[int, float]] = {}
        counted = {source.name: Stats() for source in self.rewards.sources if hasattr(source, "stats")}
        for scorer in self.scorers:
            finish = partial(scorer.finish, first)
            if scorer in self.judges:
                results = [on_main_rank(finish, self.ranks, progress)]
            else:
                results = gather_results(partial(finish, progress), is_long=self.ranks.world_size > 1)
            known[scorer.name] = {index - first: score for scores, _ in results for index, score in scores.items()}
            for _, stats in results:
                counted.get(scorer.name, Stats()).add(stats)
        self.rewards.add_stats(counted)  # in the order of the sources, which stored files have
        return known

    def close(self) -> None:
        for scorer in self.scorers:
            scorer.close()
        if self.folder is not None and self.ranks.is_main:
            shutil.rmtree(self.folder.parent, ignore_errors=True)

    def _text(self, index: int, sample: Sample) -> ScoredText:
        return scored_response(replace(sample, group=index // self.group_size), self.format)

    def _expect(self, scorer: BackgroundScorer, size: int, is_strict: bool, step: int) -> None:
        """Plan this rank's calls, which are every `step`-th of a part; see `pack_groups`."""
        for part in self.unfinished:
            calls = pack_groups([self.group_size] * (len(part) // self.group_size), size, is_strict)
            if size >= 2 * self.group_size:
                self.priorities |= {index: part[call].start for call in calls for index in part[call]}
            for call in calls[self.ranks.rank :: step]:
                for index in part[call]:
                    self._calls[index].append((scorer, part[call]))

    def _start_calls(self, index: int, text: ScoredText) -> None:
        """Start the calls that this response completes."""
        if index in self._calls:
            self._texts[index] = text
        for scorer, indices in self._calls.pop(index, ()):
            if all(i in self._texts for i in indices):
                scorer.add(self._part_of[index], {i: self._texts[i] for i in indices})
