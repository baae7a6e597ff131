"""Score samples with the reward sources and rules of a run. The ranks share the work, and all get the results."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from rlhf_cli.errors import RlhfError, RunFailed
from rlhf_cli.reward.distributed import score_on_all_ranks
from rlhf_cli.reward.rewards import fill_unscored
from rlhf_cli.reward.rules import RuleHits, apply_rules
from rlhf_cli.reward.source import response_format, scored_response
from rlhf_cli.rl.early_rewards import EarlyRewards
from rlhf_cli.rl.models import Models
from rlhf_cli.rollout.sample import Sample
from rlhf_cli.runtime.distributed import out_of_memory
from rlhf_cli.runtime.process import StopRequested
from rlhf_cli.schema import RuleConfig


class CollectingFailed(RunFailed):
    """Responses could not be generated or scored; raised on all ranks, before anything has changed."""


class ScoredResponses(NamedTuple):
    """What N responses got. reward (N,) float64: the sources' weighted sum, before rules; by_source: name -> (N,),
    NaN where a source does not apply."""

    reward: Tensor
    rules: RuleHits
    by_source: dict[str, Tensor]

    def with_rules(self, rewards: Tensor) -> Tensor:
        """(N,): a rule's score where there is one, else the reward."""
        return torch.where(torch.isnan(self.rules.score), rewards, self.rules.score)


class SampleScorer:
    """Scores the samples of one policy."""

    def __init__(self, models: Models):
        self.models = models
        self.run = models.run
        self.rules = models.config.reward.rules
        self.format = response_format(*models.bundle[:2])  # what the policy's tokens mean

    def score(
        self, samples: Sequence[Sample], early: EarlyRewards | None = None, is_held_out: bool = False
    ) -> ScoredResponses:
        """Rewards and rules, the same on every rank; the ranks share the work. Raises CollectingFailed on all of them
        when a source fails on one, and StopRequested.

        Args:
            early: What has been started for these samples.
            is_held_out: Also call the sources that are held_out_only.
        """

        def check_stop(scored: int) -> None:
            if self.run.watch.requested:
                raise StopRequested

        texts = [scored_response(sample, self.format) for sample in samples]
        with self.models.scoring(is_held_out) as rewards:
            skipped = [] if is_held_out else [source.name for source in rewards.subset(held_out_only=True).sources]
            try:
                known = {} if early is None else early.finish(check_stop)
                scores = score_on_all_ranks(rewards, texts, self.run.ranks, check_stop, known, skipped)
            except RlhfError as error:
                if out_of_memory(error):
                    raise
                raise CollectingFailed(str(error)) from error
        reward = fill_unscored(scores.total, torch.tensor([sample.group for sample in samples]))
        hits = rule_hits(self.rules, samples)
        return ScoredResponses(reward, hits, scores.by_source)


def crashed(samples: Sequence[Sample]) -> Tensor:
    """(N,) bool: the episodes whose environment crashed."""
    return torch.tensor([sample.ending == "crash" for sample in samples], dtype=torch.bool)


def rule_hits(rules: Sequence[RuleConfig], samples: Sequence[Sample]) -> RuleHits:
    """Which rules each of N responses hits."""
    lengths = [s.num_sampled - 1 if s.num_text_tokens is None else s.num_text_tokens for s in samples]
    return apply_rules(rules, [sample.text for sample in samples], lengths)
