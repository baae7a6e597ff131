"""From the score of a response to the reward of each token.

Shapes: R responses, T sampled tokens of the longest response.
"""

from __future__ import annotations

import torch
from torch import Tensor

from rlhf_cli.ops.kl import kl_estimate


@torch.no_grad()
def token_rewards(
    scores: Tensor, logprobs: Tensor, ref_logprobs: Tensor, keep_mask: Tensor, kl_coef: float, kl_estimator: str = "k1"
) -> Tensor:
    """Give each token its KL penalty, and add the response's score to the last one (arXiv 1909.08593, eq. 2).

    Args:
        scores: (R,).
        logprobs, ref_logprobs: Under the policy that sampled and under the reference, (R, T).
        keep_mask: True for sampled tokens, (R, T).

    Returns:
        (R, T), with 0 on padding.
    """
    assert scores.shape == keep_mask.shape[:1], (scores.shape, keep_mask.shape)
    assert keep_mask.numpy().any(1).all(), "a response without tokens has no place for its score"
    if kl_coef:
        rewards = (-kl_coef * kl_estimate(logprobs, ref_logprobs, kl_estimator)).where(keep_mask, 0.0)
    else:  # 0 x the estimate would be NaN where k3 has overflowed
        rewards = torch.zeros_like(logprobs)
    last = torch.from_numpy(keep_mask.shape[1] - 1 - keep_mask.numpy()[:, ::-1].argmax(1))
    return rewards.scatter_add_(1, last[:, None], scores[:, None].to(rewards.dtype))
