"""From scores and log-probabilities to advantages: the reward of each token, and the estimators that ppo offers.

Shapes: R responses, T tokens of the longest; keep_mask (R, T) bool, True = a token of the response, the end included.
Values at dropped positions never matter. All R responses of the iteration are here at once, on every rank, so means and
standard deviations are those of the whole batch.
"""

from __future__ import annotations

import torch
from torch import Tensor

from rlhf_cli.ops.gae import compute_gae
from rlhf_cli.ops.kl import kl_estimate
from rlhf_cli.ops.masks import masked_mean, masked_sum, masked_variance, whiten
from rlhf_cli.schema import PpoMethodConfig

GROUP_STD_FLOOR = 1e-4
"""Added to a group's standard deviation (TRL's GRPO trainer), so that rounding errors of equal rewards stay small."""


@torch.no_grad()
def token_rewards(
    scores: Tensor, logprobs: Tensor, ref_logprobs: Tensor, keep_mask: Tensor, kl_coef: float, kl_estimator: str = "k1"
) -> Tensor:
    """−β k_t at each kept token, plus the score at the last one; (R, T) fp32 (fp64 of fp64), 0 where dropped.

    scores (R,), logprobs, ref_logprobs (R, T): of the policy that sampled, and of the reference.
    """
    assert scores.shape == keep_mask.shape[:1], (scores.shape, keep_mask.shape)
    assert keep_mask.any(1).all(), "a response without tokens has no place for its score"
    rewards = -kl_coef * kl_estimate(logprobs, ref_logprobs, kl_estimator)
    # For β = 0 not 0 · k, which is nan where k3 overflowed
    rewards = torch.zeros_like(rewards) if kl_coef == 0 else rewards.masked_fill(~keep_mask, 0.0)
    last = keep_mask.shape[1] - 1 - keep_mask.flip(1).to(torch.uint8).argmax(1)  # (R,)
    return rewards.scatter_add(1, last[:, None], scores[:, None].to(rewards.dtype))


@torch.no_grad()
def compute_advantages(
    rewards: Tensor, values: Tensor | None, keep_mask: Tensor, groups: Tensor, settings: PpoMethodConfig
) -> tuple[Tensor, Tensor | None]:
    """(advantages, returns), each (R, T), 0 where dropped. Returns, the targets of the value loss, are None without a
    critic. Advantages are those of settings.advantage, whitened over all kept tokens if settings.whitens.

    rewards (R, T) of token_rewards; values (R, T) for gae, else None; groups (R,) int64: the same number for responses
    to the same prompt.
    """
    assert rewards.shape == keep_mask.shape, (rewards.shape, keep_mask.shape)
    assert groups.shape == keep_mask.shape[:1], (groups.shape, keep_mask.shape)
    assert (values is not None) == settings.has_critic
    rewards = scaled_rewards(rewards, keep_mask, settings)
    returns = None
    if values is not None:
        advantages, returns = compute_gae(rewards, values, keep_mask, settings.gamma, settings.lam)
    elif settings.advantage == "reinforce++":
        advantages = rewards_to_go(rewards, keep_mask, settings.gamma)
    else:
        totals = masked_sum(rewards.double(), keep_mask, dim=1)
        if settings.advantage == "rloo":
            per_response = leave_one_out(totals, groups)
        else:
            per_response = group_relative(totals, groups, settings.group_std)
        advantages = (per_response[:, None] * keep_mask).to(rewards.dtype)
    return whiten(advantages, keep_mask) if settings.whitens else advantages, returns


def scaled_rewards(rewards: Tensor, keep_mask: Tensor, settings: PpoMethodConfig) -> Tensor:
    """(R, T): with settings.whiten_rewards divided by their std over all kept tokens (the mean is kept), else as is."""
    return whiten(rewards, keep_mask, shift_mean=False) if settings.whiten_rewards else rewards


def rewards_to_go(rewards: Tensor, keep_mask: Tensor, gamma: float) -> Tensor:
    """A_t = Σ_{k≥t} γ^(k−t) r_k, (R, T): REINFORCE++ (Hu, arXiv 2501.03262), whose baseline is the batch's mean."""
    return compute_gae(rewards, torch.zeros_like(rewards), keep_mask, gamma, lam=1.0)[0]


def leave_one_out(rewards: Tensor, groups: Tensor) -> Tensor:
    """Reward minus the mean reward of the other responses to the prompt: RLOO (Ahmadian et al., arXiv 2402.14740).

    rewards (R,): of the whole response, score − β Σ k_t; groups (R,).
    """
    sums, sizes = _group_sums(rewards, groups)
    return rewards - (sums - rewards) / (sizes - 1)


def group_relative(rewards: Tensor, groups: Tensor, divide_by_std: bool = True) -> Tensor:
    """(Reward − mean) / std over the responses to the prompt: GRPO (Shao et al., arXiv 2402.03300, section 4.1.2).

    rewards, groups (R,) as in leave_one_out; std is the unbiased one. Without it prompts whose rewards differ little
    are not magnified: Dr. GRPO (Liu et al., arXiv 2503.20783, eq. 3).
    """
    sums, sizes = _group_sums(rewards, groups)
    deviations = rewards - sums / sizes
    if not divide_by_std:
        return deviations
    variance = _group_sums(deviations.square(), groups)[0] / (sizes - 1)
    return deviations / (variance.sqrt() + GROUP_STD_FLOOR)


def overlong_penalty(lengths: Tensor, longest: int, num_tokens: int) -> Tensor:
    """(R,) from 0 to 1, growing over the last num_tokens before `longest`: DAPO (arXiv 2503.14476, eq. 13).

    lengths (R,): tokens of the responses.
    """
    return ((lengths - (longest - num_tokens)) / num_tokens).clamp(0, 1)


def loss_weights(keep_mask: Tensor, average: str, longest: int) -> Tensor:
    """(R, 1): Σ weight x loss of a token / kept tokens is the average that ppo.loss_average names.

    tokens: over tokens (DAPO, arXiv 2503.14476, eq. 8); responses: over responses of their means (GRPO, arXiv
    2402.03300, eq. 3); length: over responses of sum / longest (Dr. GRPO, arXiv 2503.20783). keep_mask (R, T).
    """
    lengths = keep_mask.sum(1, keepdim=True).double()
    if average == "tokens":
        return torch.ones_like(lengths)
    divisors = lengths.clamp(min=1) if average == "responses" else torch.full_like(lengths, longest)
    return lengths.sum() / (lengths > 0).sum() / divisors


def _group_sums(values: Tensor, groups: Tensor) -> tuple[Tensor, Tensor]:
    """values, groups (R,) -> sum and size of each response's group, (R,) each."""
    _, group, sizes = torch.unique(groups, return_inverse=True, return_counts=True)
    assert (sizes > 1).all(), "a response that is alone with its prompt has nothing to be compared with"
    return values.new_zeros(len(sizes)).index_add_(0, group, values)[group], sizes[group]


def explained_variance(values: Tensor, returns: Tensor, keep_mask: Tensor) -> float:
    """1 − Var(return − value) / Var(return) over all kept tokens; 0 where all returns are the same.

    1: the critic predicts the returns; 0: no better than a constant; below 0: worse. values, returns (R, T); returns
    are rewards to go, not those of GAE, which contain the values themselves.
    """
    total = masked_variance(returns, keep_mask)
    return 1.0 - masked_variance(returns - values, keep_mask) / total if total > 0 else 0.0


def initial_value_scale(values: Tensor, returns: Tensor, keep_mask: Tensor) -> tuple[float, float]:
    """(factor, shift) for an untrained critic: factor x values + shift has the mean of the returns.

    values, returns (R, T) as for explained_variance. A new head gives the same value everywhere; then factor is the
    returns' standard deviation, the unit in which values will be learned. Otherwise it is 1.
    """
    unit = masked_variance(returns, keep_mask) ** 0.5 if masked_variance(values, keep_mask) == 0 else 1.0
    factor = unit or 1.0
    return factor, float(masked_mean(returns.double(), keep_mask) - factor * masked_mean(values.double(), keep_mask))
