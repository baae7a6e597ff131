"""A policy of `rlhf evaluate`, with its responses and their scores. Shapes: N prompts, K responses to each."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

import numpy as np

from rlhf_cli.reward.source import ScoredText
from rlhf_cli.rl.responses import (
    Questions,
)
from rlhf_cli.rollout.sample import Sample
from rlhf_cli.schema import ReadModelConfig


@dataclass(eq=False)
class Candidate:
    """A policy that is compared. questions: the prompts that all have; folder: where its responses are kept.

    texts: the responses as reward sources see them; kl (N, K): log(policy / first) of each response, None where the two
    do not read the same tokens; scores, by_source (N, K): rewards, and those of each source; judged (N,): 1 where the
    judge prefers it to the first, 0 where it does not, ½ for a tie; agreement: how many pairs it was asked about, and
    of how many it said the same in both orders. Scores and `judged` are NaN where there is no score or verdict.
    """

    model: ReadModelConfig
    questions: Questions
    folder: Path
    samples: list[Sample] = field(default_factory=list)
    texts: list[ScoredText] = field(default_factory=list)
    kl: np.ndarray | None = None
    scores: np.ndarray | None = None
    by_source: dict[str, np.ndarray] = field(default_factory=dict)
    judged: np.ndarray | None = None
    agreement: dict[str, int] = field(default_factory=dict)
    reward_stats: dict[str, float] = field(default_factory=dict)

    @property
    def name(self) -> str:
        """As in evaluate.policies."""
        return str(self.model.path)
