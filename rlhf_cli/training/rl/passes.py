"""Run the models of a run over samples, without gradients. The ranks share the work, and all get the results.

Shapes: R responses, T sampled tokens of the longest.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from rlhf_cli.data.sample import Sample
from rlhf_cli.ops.kl import MIN_RESPONSES
from rlhf_cli.options.schema import RewardMaximizingConfig
from rlhf_cli.training.rl.forward import (
    ResponseBatch,
    gather_tokens,
    measure_tokens,
    predict_outcomes,
    predict_tokens,
    response_batches,
)
from rlhf_cli.training.rl.models import Models

RESPONSES_PER_KL_SAMPLE = 16
MIN_KL_SAMPLES = 4


class ForwardPasses:
    """The passes of one run, which all use the same micro-batch settings."""

    def __init__(self, models: Models):
        self.models = models
        self.config = models.config
        self.run = models.run
        self.batching = models.batching

    def policy_and_reference(
        self, samples: Sequence[Sample], temperature: float | None = None
    ) -> tuple[Tensor, Tensor]:
        """Log-probabilities under both, (R, T) each. temperature: None = that of the rollout. Raises StopRequested."""
        temperature = temperature or self.config.generation.temperature
        if self.models.ends.ids:
            logprobs, ref_logprobs = self.with_merged_ends(samples, temperature, range(len(samples)))
        else:
            with self.models.reference.gathered() as call:
                ref_logprobs = self.logprobs(call, samples, temperature)
            self.run.raise_if_stop_requested()
            logprobs = self.logprobs(self.models.policy.forward, samples, temperature)
        self.run.raise_if_stop_requested()
        return logprobs, ref_logprobs

    @torch.no_grad()
    def with_merged_ends(
        self, samples: Sequence[Sample], temperature: float, rows: Sequence[int]
    ) -> tuple[Tensor, Tensor]:
        """Log-probabilities of the responses `rows` under the policy and the reference, (R, T) each.

        The reference's probability of ending is divided among the end tokens in the policy's proportions. Their ratio
        is thus that of ending at all, while the policy's values stay comparable with the generation engine's.
        """
        models = self.models
        ranks = self.run.ranks

        def measure(call: Callable[..., Any], read: Sequence[Sample], is_reference: bool) -> list[Tensor]:
            call = partial(call, sequence_group=ranks.sequence)
            batches = list(response_batches(read, rows, models.pad_id, self.batching, ranks))
            results = [predict_outcomes(call, batch, temperature, models.ends, is_reference) for batch in batches]
            return [gather_tokens(zip(batches, part, strict=True), read, ranks) for part in zip(*results, strict=True)]

        logprobs, outcomes = measure(models.policy.forward, samples, is_reference=False)
        with models.reference.gathered() as call:
            _, ref_outcomes = measure(call, list(map(models.ends.for_reference, samples)), is_reference=True)
        return logprobs, logprobs + (ref_outcomes - outcomes)

    def logprobs(
        self, call: Callable[..., Any], samples: Sequence[Sample], temperature: float, rows: Iterable[int] | None = None
    ) -> Tensor:
        """Log-probabilities of the responses' tokens, (R, T); see predict_tokens and measure_tokens."""
        call = partial(call, sequence_group=self.run.ranks.sequence)  # a frozen model has no engine to say so
        return self.measure(lambda batch: predict_tokens(call, batch, temperature).logprobs, samples, rows)

    @torch.no_grad()
    def logprobs_and_entropy(self, samples: Sequence[Sample]) -> tuple[Tensor, Tensor]:
        """The policy's log-probability and entropy at each token, at the sampling temperature; (R, T) each."""
        ranks = self.run.ranks
        batches = list(response_batches(samples, range(len(samples)), self.models.pad_id, self.batching, ranks))
        temperature = self.config.generation.temperature
        results = [predict_tokens(self.models.policy.forward, batch, temperature) for batch in batches]
        logprobs = gather_tokens(zip(batches, (result.logprobs for result in results), strict=True), samples, ranks)
        entropy = gather_tokens(zip(batches, (result.entropy for result in results), strict=True), samples, ranks)
        return logprobs, entropy

    def measure(
        self, measure: Callable[[ResponseBatch], Tensor], samples: Sequence[Sample], rows: Iterable[int] | None = None
    ) -> Tensor:
        """(R, T), see measure_tokens."""
        return measure_tokens(measure, samples, self.models.pad_id, self.batching, self.run.ranks, rows)


def num_kl_samples(config: RewardMaximizingConfig, num_responses: int) -> int:
    """How many of an iteration's responses the reference scores where KL is only monitored."""
    wanted = config.algorithm.kl_samples
    if wanted is None:
        # Filters and discarding rules can make the estimate negative, and the alarm for that needs more responses.
        is_filtered = config.generation.filters or config.reward.discarding
        wanted = max(MIN_RESPONSES if is_filtered else MIN_KL_SAMPLES, num_responses // RESPONSES_PER_KL_SAMPLE)
    return min(wanted, num_responses)
