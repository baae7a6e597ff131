"""Generalised advantage estimation (Schulman et al., arXiv 1506.02438, eq. 16) over the kept tokens of each row.

Shapes: B rows, T tokens. The kept tokens of a row are one episode, in order; values at dropped positions never matter,
not even nan.
"""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor


@torch.no_grad()
@np.errstate(all="ignore")
def compute_gae(rewards: Tensor, values: Tensor, keep_mask: Tensor, gamma: float, lam: float) -> tuple[Tensor, Tensor]:
    """(advantages, returns), each (B, T) in the rewards' type, 0 where dropped.

    δ_t = r_t + γ V_{t+1} − V_t;  A_t = δ_t + γλ A_{t+1};  return_t = A_t + V_t, with V = A = 0 after the last kept
    token: the episode ends there. rewards, values (B, T) float, keep_mask (B, T) bool, on the CPU. Sums are in fp64.
    """
    assert rewards.shape == values.shape == keep_mask.shape, (rewards.shape, values.shape, keep_mask.shape)
    # (T, B), so that a step of the loop reads and writes whole rows; in NumPy, whose small operations are faster
    keep, reward, value = (tensor.T.contiguous().numpy() for tensor in (keep_mask, rewards, values))
    advantages = np.zeros_like(reward)
    returns = np.zeros_like(reward)
    next_value = np.zeros(len(rewards))  # (B,)
    next_advantage = np.zeros(len(rewards))
    for t in reversed(range(len(reward))):
        rows = keep[t].nonzero()[0]  # a dropped position is no step of the episode
        current = value[t][rows]
        advantage = reward[t][rows] + gamma * next_value[rows] - current + gamma * lam * next_advantage[rows]
        next_value[rows] = current
        next_advantage[rows] = advantage
        advantages[t][rows] = advantage
        returns[t][rows] = advantage + current
    return torch.from_numpy(advantages).T.contiguous(), torch.from_numpy(returns).T.contiguous()
