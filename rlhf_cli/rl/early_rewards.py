"""Start the rewards that wait on something outside (a judge, a server, a sandbox) as the responses of a batch end.

Each rank runs the code of its own responses. A server's requests are dealt out as in reward/distributed.py, and only
rank 0 calls a judge, so for these the ranks pass their responses on through files in the run directory. Whatever has
not been started when the batch is complete is scored as usual.
"""

from __future__ import annotations

import json
import shutil
import time
import uuid
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial

from rlhf_cli.data.prepare.prompts import Prompt
from rlhf_cli.reward.background import BackgroundScorer
from rlhf_cli.reward.distributed import gather_results, on_main_rank
from rlhf_cli.reward.judge.source import JudgeSource
from rlhf_cli.reward.source import Progress, ResponseFormat, ScoredText, pack_groups, scored_response
from rlhf_cli.rl.models import Models
from rlhf_cli.rollout import storage
from rlhf_cli.rollout.sample import Sample
from rlhf_cli.runtime.distributed import broadcast_object

FOLDER = ".judging"
POLL_SECONDS = 0.2


class EarlyRewards:
    """The rewards of one batch, by the index of the response. All ranks create, finish and close it.

    Args:
        size: The number of responses.
        prompt_of: The prompt of a response.
    """

    def __init__(
        self, models: Models, format: ResponseFormat, size: int, group_size: int, prompt_of: Callable[[int], Prompt]
    ):
        self.format = format
        self.group_size = group_size
        self.prompt_of = prompt_of
        self.ranks = models.run.ranks
        self.local: list[BackgroundScorer] = []
        self.servers: list[BackgroundScorer] = []
        self.judges: list[BackgroundScorer] = []
        self._texts: dict[int, ScoredText] = {}
        # For each response, the calls of this rank that wait for it.
        self._calls: defaultdict[int, list[tuple[BackgroundScorer, range]]] = defaultdict(list)
        group_sizes = [group_size] * (size // group_size)
        rewards = models.rewards.subset(held_out_only=False)
        for source, settings in zip(rewards.sources, rewards.config.sources, strict=True):
            if isinstance(source, JudgeSource):
                self.judges.append(BackgroundScorer(source.name, partial(source.score, is_part=True), joins=True))
                if self.ranks.is_main:
                    self._expect(self.judges[-1], pack_groups(group_sizes, 1, is_strict=settings.mode == "score"))
            elif settings.type == "http":
                self.servers.append(BackgroundScorer(source.name, source.score, joins=False))
                calls = pack_groups(group_sizes, rewards.config.batch_size, is_strict=True)
                self._expect(self.servers[-1], calls[self.ranks.rank :: self.ranks.world_size])
            elif settings.type == "code":
                self.local.append(BackgroundScorer(source.name, source.score, joins=True))
        self.folder = None
        if (self.servers or self.judges) and self.ranks.world_size > 1:
            # A name of its own, so that no file of a killed run is read.
            self.folder = models.run.run_dir / FOLDER / broadcast_object(uuid.uuid4().hex)
        self._offsets = {rank: 0 for rank in range(self.ranks.world_size) if rank != self.ranks.rank}
        self._next_poll = 0.0

    def add(self, index: int, sample: Sample) -> None:
        """Start a response that will be in the batch. Call it on one rank."""
        if not (self.local or self.servers or self.judges):
            return
        text = self._text(index, sample)
        for scorer in self.local:
            scorer.add({index: text})
        self._start_calls(index, text)
        if self.folder is not None:
            try:
                self.folder.mkdir(parents=True, exist_ok=True)
                with (self.folder / f"{self.ranks.rank}.jsonl").open("a", encoding="utf-8") as file:
                    file.write(storage.response_line(index, sample))
            except OSError:
                self.folder = None  # the rest is scored when the batch is complete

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

    def finish(self, progress: Progress) -> dict[str, dict[int, float]]:
        """Wait for what was started. Returns the scores by source, on every rank; raises as `score_on_all_ranks`."""
        known = {}
        for scorer in (*self.local, *self.servers):
            by_rank = gather_results(partial(scorer.finish, progress))
            known[scorer.name] = {index: score for scores in by_rank for index, score in scores.items()}
        for scorer in self.judges:
            known[scorer.name] = on_main_rank(scorer.finish, self.ranks, progress)
        return known

    def close(self) -> None:
        for scorer in (*self.local, *self.servers, *self.judges):
            scorer.close()
        if self.folder is not None and self.ranks.is_main:
            shutil.rmtree(self.folder.parent, ignore_errors=True)

    def _text(self, index: int, sample: Sample) -> ScoredText:
        return scored_response(replace(sample, group=index // self.group_size), self.format)

    def _expect(self, scorer: BackgroundScorer, calls: list[slice]) -> None:
        for call in calls:
            indices = range(call.start, call.stop)
            for index in indices:
                self._calls[index].append((scorer, indices))

    def _start_calls(self, index: int, text: ScoredText) -> None:
        """Start the calls that this response completes."""
        self._texts[index] = text
        for scorer, indices in self._calls.pop(index, ()):
            if all(i in self._texts for i in indices):
                scorer.add({i: self._texts[i] for i in indices})
