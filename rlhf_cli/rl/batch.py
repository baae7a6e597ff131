"""The responses of a PPO or GRPO iteration as tensors. Shapes: R responses, T tokens of the longest."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np
from torch import Tensor

from rlhf_cli.rollout.sample import Sample


@dataclass
class RolloutBatch:
    """What an iteration learns from: the same on every rank, tensors in fp32 on the CPU.

    keep_mask (R, T) bool: tokens of the responses; what the other tensors hold elsewhere never matters.
    logprobs, ref_logprobs (R, T): of the policy before the update and the reference. values (R, T): before a token,
    None without a critic. scores (R,): of whole responses. groups (R,) int64: responses of the same number answer the
    same prompt. advantages, returns (R, T): of ops.advantages, set before the update; returns None without a critic.
    ignored (R,) bool: responses that are not trained on, or None. kl_coef: of a KL penalty in the loss.

    Log-probabilities are computed only where they are needed, and are 0 elsewhere. has_logprobs, has_reference (R,)
    bool: the responses that have them so far, None = all. engine_logprobs (R, T): what the engine reported when it
    sampled, with vLLM or ppo.lag. lags (R, T), with ppo.lag: the iterations since each token was sampled.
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
        """sampling_logprobs, ref_logprobs and keep_mask of the responses that the reference has scored."""
        rows = slice(None) if self.has_reference is None else self.has_reference
        assert self.has_logprobs is None or self.has_logprobs[rows].all()
        return self.sampling_logprobs[rows], self.ref_logprobs[rows], self.keep_mask[rows]

    @property
    def sampling_logprobs(self) -> Tensor:
        """(R, T) under the weights that sampled each token. KL and entropy estimated with other weights are biased."""
        if self.lags is None or self.engine_logprobs is None:
            return self.logprobs
        return self.engine_logprobs.where(self.lags > 0, self.logprobs)

    @property
    def measured_mask(self) -> Tensor:
        """(R, T) bool: tokens that have `logprobs`."""
        return self.keep_mask if self.has_logprobs is None else self.keep_mask & self.has_logprobs[:, None]

    @property
    def learnt_mask(self) -> Tensor:
        """(R, T) bool: tokens that are trained on."""
        return self.keep_mask if self.ignored is None else self.keep_mask & ~self.ignored[:, None]
