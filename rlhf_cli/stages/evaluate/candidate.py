"""A policy of `rlhf evaluate`, with its responses and their scores. Shapes: N prompts, K responses to each."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial
from pathlib import Path

import numpy as np

from rlhf_cli.common.lazy_map import LazyMap
from rlhf_cli.data.sample import Sample
from rlhf_cli.options.schema import ReadModelConfig
from rlhf_cli.reward.shaping import Scores
from rlhf_cli.reward.source import ScoredText, scored_response
from rlhf_cli.training.rl.evaluation.record import Evaluation
from rlhf_cli.training.rl.responses import Questions


@dataclass(eq=False)
class Candidate:
    """A policy that is compared. Scores and verdicts are NaN where they are missing.

    Attributes:
        questions: The prompts that all policies have.
        folder: Where its responses are stored.
        samples, texts: The responses, and how reward sources see them. Every pass reads them from disk.
        kl: log(policy / first) of each response, (N, K); None if the two do not read the same tokens.
        scores, evaluation: Of its N x K responses, as a run's evaluation records them; None without reward sources.
        judged: 1 where the judge prefers it to the first policy, 0 where it does not, and ½ for a tie; (N,).
        agreement: The number of judged pairs, and of those with the same verdict in both orders.
    """

    model: ReadModelConfig
    questions: Questions
    folder: Path = Path()
    samples: Sequence[Sample] = ()
    texts: Sequence[ScoredText] = ()
    kl: np.ndarray | None = None
    scores: Scores | None = None
    evaluation: Evaluation | None = None
    judged: np.ndarray | None = None
    agreement: dict[str, int] = field(default_factory=dict)
    reward_stats: dict[str, float] = field(default_factory=dict)

    @property
    def name(self) -> str:
        """As in evaluate.policies."""
        return str(self.model.path)

    def set_samples(self, samples: Sequence[Sample]) -> None:
        self.samples = samples
        self.texts = LazyMap(partial(scored_response, format=self.questions.format), samples)

    @cached_property
    def sizes(self) -> np.ndarray:
        """For each response, (N x K,): `num_sampled`, `is_finished`, and the tokens of its `longest` sequence."""

        def sizes_of(sample: Sample) -> tuple[int, bool, int]:
            longest = max(len(part.prompt_ids) + len(part.response_ids) for part in sample.sequences)
            return sample.num_sampled, sample.is_finished, longest

        return np.fromiter(map(sizes_of, self.samples), [("num_sampled", int), ("is_finished", bool), ("longest", int)])

    @property
    def longest_sequence(self) -> int:
        return int(self.sizes["longest"].max())

    def values(self, measure: str) -> np.ndarray:
        """Return a measure of its evaluation, (N, K)."""
        assert self.evaluation is not None
        return np.array(self.evaluation["values"][measure], np.float64).reshape(len(self.questions.prompts), -1)

    def leads(self, other: Candidate, measure: str) -> np.ndarray:
        """Return the lead of each response over each of the other policy's to the same prompt, (N, K x K)."""
        leads: np.ndarray = self.values(measure)[:, :, None] - other.values(measure)[:, None, :]
        return leads.reshape(len(leads), -1)
