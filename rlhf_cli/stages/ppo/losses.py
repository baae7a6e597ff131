"""PPO's policy loss and value loss."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor


class PolicyStats(NamedTuple):
    """Detached scalars, each Σ over the kept tokens / num_tokens, so that those of micro-batches add up.

    clipfrac: share of the tokens whose loss is clipped; approxkl: ½ (Δ log π)²; ratio: π/π_old; ratio_square:
    (ratio − 1)².
    """

    clipfrac: Tensor
    approxkl: Tensor
    ratio: Tensor
    ratio_square: Tensor


class ValueStats(NamedTuple):
    """Detached scalars that add up like PolicyStats. clipfrac: share of the tokens whose loss is clipped;
    square_error: (V − R)²."""

    clipfrac: Tensor
    square_error: Tensor


def ppo_policy_loss(
    logprobs: Tensor,
    old_logprobs: Tensor,
    advantages: Tensor,
    keep_mask: Tensor,
    clip_range: float,
    num_tokens: int | None = None,
    clip_range_high: float | None = None,
) -> tuple[Tensor, PolicyStats]:
    """Σ max(−A ρ, −A clip(ρ, 1 ± ε)) / num_tokens over the kept tokens, with ρ = exp(log π − log π_old).

    logprobs, old_logprobs, advantages, keep_mask: (B, T), or any one shape. num_tokens: kept tokens of the global
    mini-batch, None = of this batch. clip_range_high: ε above 1, None = the same. Gradient reaches logprobs only.
    arXiv 1707.06347, eq. 7.
    """
    assert logprobs.shape == old_logprobs.shape == advantages.shape == keep_mask.shape
    log_ratio = (_wide(logprobs) - _wide(old_logprobs.detach())).masked_fill(~keep_mask, 0.0)
    gain = _wide(advantages.detach()).masked_fill(~keep_mask, 0.0)
    count = max(1, int(keep_mask.sum()) if num_tokens is None else num_tokens)
    with torch.no_grad():
        ratio = log_ratio.exp()
        clipped = ratio.clamp(1 - clip_range, 1 + (clip_range if clip_range_high is None else clip_range_high))
        # False also where −A ρ is nan, from A = 0 and a ratio that overflowed
        unclipped = -gain * ratio >= -gain * clipped
        stats = PolicyStats(
            clipfrac=(~unclipped).to(gain.dtype).sum() / count,
            approxkl=0.5 * log_ratio.square().sum() / count,
            ratio=ratio.masked_fill(~keep_mask, 0.0).sum() / count,
            ratio_square=(ratio - 1).square().sum() / count,
        )
    # exp of unclipped tokens only: a ratio that overflowed would make the gradient of a clipped one 0 · inf = nan
    losses = torch.where(unclipped, -gain * log_ratio.masked_fill(~unclipped, 0.0).exp(), -gain * clipped)
    return losses.sum() / count, stats


def response_ratio(logprobs: Tensor, old_logprobs: Tensor, counts: Sequence[int]) -> Tensor:
    """(N,) log-probabilities whose ratio to old_logprobs is the same at all tokens of a response, the geometric mean of
    its tokens' ratios: GSPO (Zheng et al., arXiv 2507.18071, eq. 7).

    logprobs, old_logprobs (N,): of the tokens of several responses, one after the other; counts: tokens of each.
    """
    log_ratios = (logprobs - old_logprobs).split(list(counts))
    means = [ratios.mean().expand(len(ratios)) for ratios in log_ratios if len(ratios)]
    return old_logprobs + torch.cat(means) if means else logprobs


def ppo_value_loss(
    values: Tensor,
    old_values: Tensor,
    returns: Tensor,
    keep_mask: Tensor,
    clip_range: float,
    num_tokens: int | None = None,
) -> tuple[Tensor, ValueStats]:
    """½ Σ max((V − R)², (clip(V, V_old ± ε) − R)²) / num_tokens over the kept tokens.

    values, old_values, returns, keep_mask, num_tokens as in ppo_policy_loss. Gradient reaches values only.
    """
    assert values.shape == old_values.shape == returns.shape == keep_mask.shape
    value, old, target = (
        _wide(t).masked_fill(~keep_mask, 0.0) for t in (values, old_values.detach(), returns.detach())
    )
    count = max(1, int(keep_mask.sum()) if num_tokens is None else num_tokens)
    unclipped = (value - target).square()
    clipped = (torch.clamp(value, old - clip_range, old + clip_range) - target).square()
    with torch.no_grad():
        stats = ValueStats((clipped > unclipped).to(value.dtype).sum() / count, unclipped.sum() / count)
    return 0.5 * torch.maximum(unclipped, clipped).sum() / count, stats


def _wide(values: Tensor) -> Tensor:
    return values if values.dtype == torch.float64 else values.float()
