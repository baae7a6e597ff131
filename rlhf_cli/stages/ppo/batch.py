"""The responses of a PPO or GRPO iteration as tensors. Shapes: R responses, T tokens of the longest."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

import numpy as np
import torch
from torch import Tensor

from rlhf_cli.data.sample import Sample
from rlhf_cli.ops.kl import kl_estimate


@dataclass
class RolloutBatch:
    """The data of an update. It is the same on every rank, and its tensors are on the CPU.

    Log-probabilities are computed only where they are needed, and are 0 elsewhere; see measure.py.

    Attributes:
        keep_mask: True for sampled tokens, (R, T). The values of other positions never matter.
        logprobs: Under the old policy, which is the policy before the update; (R, T).
        ref_logprobs: Under the reference, (R, T).
        values: The critic's value before each token, (R, T); None without a critic.
        scores: Of whole responses, NaN if unscored; (R,).
        groups: Equal for the responses to one prompt, (R,).
        advantages: (R, T), with 0 on padding.
        returns: The critic's targets, (R, T); None without a critic.
        ignored: True for scored responses that are not trained on, (R,); None if there are none.
        kl_coef: The coefficient of a KL penalty in the loss.
        has_logprobs, has_reference: True for the responses that have `logprobs` or `ref_logprobs`, (R,); None for all.
        is_reference_policy: Both have the same weights, so `logprobs` stand for the reference's, which reads nothing.
        engine_logprobs: Those that the generation engine reported, with vLLM, ppo.lag or a ratio mask; (R, T).
        lags: With ppo.lag, the number of iterations since each token was sampled; (R, T).
    """

    samples: Sequence[Sample]
    keep_mask: Tensor
    logprobs: Tensor
    ref_logprobs: Tensor
    values: Tensor | None
    scores: Tensor
    groups: Tensor
    advantages: Tensor = field(init=False)
    returns: Tensor | None = field(init=False)
    ignored: Tensor | None = None
    kl_coef: float = 0.0
    has_logprobs: Tensor | None = None
    has_reference: Tensor | None = None
    is_reference_policy: bool = False
    engine_logprobs: Tensor | None = None
    lags: Tensor | None = None

    def add_logprobs(self, rows: np.ndarray, logprobs: Tensor) -> None:
        """Take the responses `rows` from logprobs (R, T)."""
        assert self.has_logprobs is not None
        self.logprobs[rows] = logprobs[rows]
        self.has_logprobs[rows] = True

    def kl_sample(self) -> tuple[Tensor, Tensor, Tensor]:
        """logprobs, ref_logprobs and keep_mask of the responses that the reference has scored."""
        rows = self.kl_rows
        assert self.has_logprobs is None or self.has_logprobs[rows].all()
        ref_logprobs = self.logprobs if self.is_reference_policy else self.ref_logprobs
        return self.logprobs[rows], ref_logprobs[rows], self.keep_mask[rows]

    def sampled_kl(self, kind: str) -> Tensor:
        """Each token's estimate of the KL from the reference, for the responses of `kl_sample`."""
        logprobs, ref_logprobs, _ = self.kl_sample()
        return self.reweighted(kl_estimate(logprobs, ref_logprobs, kind), self.kl_rows)

    @property
    def kl_rows(self) -> Tensor | slice:
        return slice(None) if self.has_reference is None or self.has_reference.all() else self.has_reference

    def reweighted(self, values: Tensor, rows: Tensor | slice) -> Tensor:
        """Apply the importance weights that turn a mean over tokens from older weights into one under the policy.

        They are not truncated, which would bias a KL estimate toward negative values.

        Args:
            values: Per token of the responses `rows`, which must have `logprobs`.
        """
        if self.lags is None or self.engine_logprobs is None:
            return values
        log_weights = self.logprobs[rows] - self.engine_logprobs[rows]
        return log_weights.masked_fill_(self.lags[rows] == 0, 0.0).exp_().mul_(values)

    @property
    def measured_rows(self) -> list[int]:
        """The responses that have `logprobs`."""
        rows = torch.arange(len(self.logprobs))
        return (rows if self.has_logprobs is None else rows[self.has_logprobs]).tolist()

    @property
    def scored_mask(self) -> Tensor:
        """(R, T) bool: tokens of the responses that have a score."""
        return self.keep_mask & ~self.scores.isnan()[:, None]

    @property
    def is_trained(self) -> Tensor:
        """(R,) bool: the responses whose sampled tokens are trained on."""
        return ~self.scores.isnan() if self.ignored is None else ~self.scores.isnan() & ~self.ignored

    def trained_rows(self, rows: np.ndarray) -> np.ndarray:
        return rows[self.is_trained.numpy()[rows]]

    def lengths(self, rows: Iterable[int]) -> Tensor:
        """The number of sampled tokens of each of the responses `rows`."""
        keep_mask = self.keep_mask.numpy()
        return torch.tensor([np.count_nonzero(keep_mask[row]) for row in rows], dtype=torch.int64)
