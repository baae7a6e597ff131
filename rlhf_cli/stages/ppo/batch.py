"""The responses of a PPO or GRPO iteration as tensors. Shapes: R responses, T tokens of the longest."""

from __future__ import annotations

from collections.abc import Sequence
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
        advantages: (R, T).
        returns: The critic's targets, (R, T); None without a critic.
        ignored: True for scored responses that are not trained on, (R,); None if there are none.
        kl_coef: The coefficient of a KL penalty in the loss.
        has_logprobs, has_reference: True for the responses that have `logprobs` or `ref_logprobs`, (R,); None for all.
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
    engine_logprobs: Tensor | None = None
    lags: Tensor | None = None

    def add_logprobs(self, rows: np.ndarray, logprobs: Tensor) -> None:
        """Take the responses `rows` from logprobs (R, T)."""
        assert self.has_logprobs is not None
        self.logprobs[rows] = logprobs[rows]
        self.has_logprobs[rows] = True

    def kl_sample(self) -> tuple[Tensor, Tensor, Tensor]:
        """logprobs, ref_logprobs and keep_mask of the responses that the reference has scored."""
        rows = self._kl_rows
        assert self.has_logprobs is None or self.has_logprobs[rows].all()
        return self.logprobs[rows], self.ref_logprobs[rows], self.keep_mask[rows]

    def sampled_kl(self, kind: str) -> Tensor:
        """Each token's estimate of the KL from the reference, for the responses of `kl_sample`."""
        logprobs, ref_logprobs, _ = self.kl_sample()
        return kl_estimate(logprobs, ref_logprobs, kind) * self.staleness_weights[self._kl_rows]

    @property
    def _kl_rows(self) -> Tensor | slice:
        return slice(None) if self.has_reference is None else self.has_reference

    @property
    def staleness_weights(self) -> Tensor:
        """(R, T) importance weights that turn a mean over tokens from older weights into one under the policy.

        They are not truncated, which would bias a KL estimate toward negative values.
        """
        if self.lags is None or self.engine_logprobs is None:
            return torch.ones_like(self.logprobs)
        is_stale = self.measured_mask & (self.lags > 0)
        return (self.logprobs - self.engine_logprobs).where(is_stale, 0.0).exp()

    @property
    def measured_mask(self) -> Tensor:
        """(R, T) bool: tokens that have `logprobs`."""
        return self.keep_mask if self.has_logprobs is None else self.keep_mask & self.has_logprobs[:, None]

    @property
    def scored_mask(self) -> Tensor:
        """(R, T) bool: tokens of the responses that have a score."""
        return self.keep_mask & ~self.scores.isnan()[:, None]

    @property
    def trained_mask(self) -> Tensor:
        """(R, T) bool: tokens that are trained on."""
        return self.scored_mask if self.ignored is None else self.scored_mask & ~self.ignored[:, None]
