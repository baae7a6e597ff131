"""KL(π‖ref) from samples of π: estimates per token, and the controller of β."""

from __future__ import annotations

import math

import torch
from torch import Tensor

from rlhf_cli.options.schema import PpoMethodConfig

MAX_KL_ERROR = 0.2
"""Clip of the controller's relative error (Ziegler et al., arXiv 1909.08593, section 2.2)."""

# The proportional controller acts beyond both. They are the target of arXiv 1909.08593, on its responses of 24 tokens.
ALLOWED_KL = 6.0  # nats per response
ALLOWED_KL_PER_TOKEN = 0.25
MAX_FACTOR = 4.0  # so that a run that needs a high KL can still learn

MIN_RESPONSES = 8  # for the test of a negative KL


def kl_estimate(logprobs: Tensor, ref_logprobs: Tensor, kind: str) -> Tensor:
    """One number per sampled token, in fp32 (fp64 of fp64); the inputs' shape, (B, T).

    With r = π_ref/π at tokens drawn from π: k1 = −log r, k2 = ½ (log r)², k3 = (r − 1) − log r. k1 and k3 have the
    mean KL(π‖ref), k3 is never negative; k2 has a bias of third order in log r (Schulman 2020,
    http://joschu.net/blog/kl-approx.html).
    """
    assert logprobs.shape == ref_logprobs.shape, (logprobs.shape, ref_logprobs.shape)
    wide = torch.promote_types(logprobs.dtype, torch.float32)
    k1 = logprobs.to(wide) - ref_logprobs.to(wide)
    if kind == "k1":
        return k1
    if kind == "k2":
        return 0.5 * k1.square()
    if kind != "k3":
        raise ValueError(f"kind {kind!r}; allowed: k1, k2, k3")
    # expm1, not exp − 1: near r = 1 the difference would be all rounding error
    return torch.expm1(-k1) + k1


def proportional_factor(kl: float, length: float) -> float:
    """Return KL / allowance, between 1 and the ceiling, for a KL in nats per response of this mean length."""
    return min(max(1.0, kl / max(ALLOWED_KL, ALLOWED_KL_PER_TOKEN * length)), MAX_FACTOR)


def next_kl_coef(kl_coef: float, kl: float, num_episodes: int, settings: PpoMethodConfig, length: float = 0.0) -> float:
    """The coefficient after an iteration of num_episodes responses with this KL; unchanged by a fixed controller.

    kl: nats per response (summed over tokens, averaged over responses). Adaptive: β (1 + clip(KL/target − 1, ±0.2)
    n/horizon), arXiv 1909.08593, section 2.2. Proportional: the initial β times `proportional_factor`.
    length: the responses' mean number of tokens.
    """
    if settings.kl_controller == "fixed":
        return settings.kl_coef
    assert not math.isnan(kl)
    if settings.kl_controller == "proportional":
        return settings.kl_coef * proportional_factor(kl, length)
    error = min(max(kl / settings.kl_target - 1, -MAX_KL_ERROR), MAX_KL_ERROR)
    factor = 1 + error * num_episodes / settings.kl_horizon
    assert factor > 0, f"{num_episodes} episodes in one step of a horizon of {settings.kl_horizon}"
    return kl_coef * factor
