"""Advantage estimators, and the wrapper through which any of them is called.

Shapes: R responses, T sampled tokens of the longest. Every rank has all responses of the iteration, so means and
standard deviations are those of the whole rollout.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import torch
from torch import Tensor

from rlhf_cli.objectives import AdvantageInputs
from rlhf_cli.objectives.function import ObjectiveFunction, describe_value
from rlhf_cli.objectives.policy_trial import try_estimator
from rlhf_cli.ops.gae import compute_gae
from rlhf_cli.ops.masks import masked_mean, masked_variance, whiten
from rlhf_cli.ops.ranking import penalty_unit
from rlhf_cli.options.schema import PpoMethodConfig

# Added to a group's standard deviation, as in TRL, so that rounding errors in equal rewards stay small.
GROUP_STD_FLOOR = 1e-4
VARIANCE_FLOOR = 1e-8  # likewise for whitening
# Penalties may vary this many times as much as the rewards before advantages shrink. DAPO's length penalty never
# does in a group of eight with right and wrong answers.
MAX_PENALTY_RATIO = 2.0


def gae(batch: AdvantageInputs, gamma: float, lam: float) -> Tensor:
    """Generalized advantage estimation with the critic's values (arXiv 1506.02438); (R, T)."""
    assert batch.values is not None
    return compute_gae(batch.token_rewards, batch.values, batch.mask, gamma, lam)[0]


def reinforce_plus_plus(batch: AdvantageInputs, gamma: float) -> Tensor:
    """Discounted returns, for which whitening provides the baseline (arXiv 2501.03262); (R, T)."""
    return rewards_to_go(batch.token_rewards, batch.mask, gamma)


def rloo(batch: AdvantageInputs) -> Tensor:
    """The reward minus the mean reward of the other responses to the prompt (arXiv 2402.14740); (R,)."""
    sums, sizes = _group_sums(batch.rewards, batch.groups)
    return (batch.rewards - (sums - batch.rewards) / (sizes - 1)).where(sizes > 1, 0.0)


def grpo(batch: AdvantageInputs, group_std: bool) -> Tensor:
    """The reward, standardized among the responses to the prompt (arXiv 2402.03300, section 4.1.2); (R,).

    Args:
        group_std: Divide by the group's unbiased standard deviation. Dr. GRPO does not (arXiv 2503.20783, eq. 3).
    """
    deviations = _deviations(batch.rewards, batch.groups)
    if not group_std:
        return deviations
    task_scores = batch.rewards + batch.penalties
    std, task_std, penalty_std = (
        _group_std(values, batch.groups) for values in (batch.rewards, task_scores, task_scores - batch.rewards)
    )
    return deviations / _divisor(std + GROUP_STD_FLOOR, task_std, penalty_std, penalty_unit(task_scores))


def _divisor(std: Tensor, task_std: Tensor, penalty_std: Tensor, unit: float) -> Tensor:
    """Return what standardizes values with this `std`, without scaling up penalties.

    Where the penalties vary far more than the rewards, it grows with their ratio, up to `unit`. Rewards and penalties
    share one divisor, so their trade-off and the optimal policy stay as they are.
    """
    excess = (penalty_std / (MAX_PENALTY_RATIO * task_std)).where(task_std > 0, torch.inf)
    return std.maximum((std * excess).clamp(max=unit))


# Each built-in estimator, and the options of the section `ppo` that it gets as keyword arguments.
ESTIMATORS: dict[str, tuple[Callable[..., Tensor], tuple[str, ...]]] = {
    "gae": (gae, ("gamma", "lam")),
    "reinforce++": (reinforce_plus_plus, ("gamma",)),
    "rloo": (rloo, ()),
    "grpo": (grpo, ("group_std",)),
}


class AdvantageEstimator:
    """The estimator that `ppo.advantage` names.

    Raises:
        ConfigError: A user's function cannot be loaded, or fails its trial.
    """

    def __init__(self, ppo: PpoMethodConfig):
        self.ppo = ppo
        if ppo.has_own_advantage:
            self.function = ObjectiveFunction.load("ppo.advantage", ppo.advantage, ppo.advantage_kwargs)
            try_estimator(self.function, self._estimate, ppo)
        else:
            function, option_names = ESTIMATORS[ppo.advantage]
            options = {name: getattr(ppo, name) for name in option_names}
            self.function = ObjectiveFunction("ppo.advantage", ppo.advantage, function, options)

    @torch.no_grad()
    def __call__(
        self, rewards: Tensor, task_scores: Tensor, values: Tensor | None, keep_mask: Tensor, groups: Tensor
    ) -> tuple[Tensor, Tensor | None]:
        """Estimate the advantages of an iteration, and whiten them if the options say so.

        Args:
            rewards: Per token, (R, T). A response with a NaN is unscored: it gets no advantage, and changes no other.
            task_scores: Each response's reward before the KL and length penalties, (R,).
            values: The critic's, (R, T); None without a critic.
            keep_mask: True for sampled tokens, (R, T). Other positions are ignored.
            groups: Equal for the responses to one prompt, (R,).

        Returns:
            The advantages, and the returns that the critic is trained on (None without one); (R, T) each.
        """
        ppo = self.ppo
        assert (values is not None) == ppo.has_critic
        rewards = rewards.where(keep_mask, 0.0)
        is_scored = ~rewards.amax(1).isnan()
        scored_mask = keep_mask & is_scored[:, None]
        rewards[~is_scored] = 0.0
        rewards, penalties = scaled_rewards(rewards, task_scores, scored_mask, groups, ppo)
        returns = None
        if values is not None:
            values = values.where(keep_mask, 0.0)
            _, returns = compute_gae(rewards, values, keep_mask, ppo.gamma, ppo.lam)
        rows = slice(None) if is_scored.all() else is_scored  # a slice copies nothing
        if not self.function.is_builtin:  # it may rely on whole groups, so an unscored response gets its group's mean
            rows = slice(None)
            means = _scored_means(_totals(rewards), is_scored, groups)
            penalties = penalties.where(is_scored, _scored_means(penalties, is_scored, groups))
            rewards[~is_scored, keep_mask[~is_scored].sum(1) - 1] = means[~is_scored].to(rewards.dtype)
        advantages = torch.zeros_like(rewards)
        if is_scored.any():
            kept = rewards[rows]
            kept_values = None if values is None else values[rows]
            inputs = AdvantageInputs(_totals(kept), kept, keep_mask[rows], groups[rows], kept_values, penalties[rows])
            advantages[rows] = self._estimate(inputs)
        advantages[~is_scored] = 0.0
        if ppo.whitens:
            divisor = _whitening_divisor(advantages, _totals(rewards), penalties, scored_mask, groups, ppo)
            advantages = whiten(advantages, scored_mask, divisor)
        return advantages, returns

    def _estimate(self, batch: AdvantageInputs) -> Tensor:
        """Call the function. Returns (R, T), with 0 on padding; raises ObjectiveFailed for an unusable result."""
        result = self.function(batch)
        shapes = [tuple(batch.rewards.shape), tuple(batch.mask.shape)]
        if not isinstance(result, Tensor) or tuple(result.shape) not in shapes or not result.is_floating_point():
            raise self.function.failed(
                f"returned {describe_value(result)}; return a float tensor with one value per response, shape"
                f" {shapes[0]}, or per token, shape {shapes[1]}"
            )
        per_token = result.detach().to(batch.token_rewards).reshape(len(result), -1)
        advantages = torch.where(batch.mask, per_token, 0.0)
        if not self.function.is_builtin and (is_broken := ~advantages.isfinite().all(1)).any():
            group = batch.groups[is_broken][0]
            raise self.function.failed(
                "returned an advantage that is not finite for a group with the rewards"
                f" {batch.rewards[batch.groups == group].tolist()}; add a small constant to any divisor that can be 0"
            )
        return advantages


def scaled_rewards(
    rewards: Tensor, task_scores: Tensor, keep_mask: Tensor, groups: Tensor, ppo: PpoMethodConfig
) -> tuple[Tensor, Tensor]:
    """Apply ppo.whiten_rewards to per-token rewards, (R, T). Also return each response's penalties on that scale, (R,).

    A response without a task score or without kept tokens has no penalties.
    """
    totals = _totals(rewards)
    penalties = (task_scores.to(rewards.dtype) - totals).nan_to_num(0.0).where(keep_mask.any(1), 0.0)
    if not ppo.whiten_rewards:
        return rewards, penalties
    divisor = _whitening_divisor(rewards, totals, penalties, keep_mask, groups, ppo)
    return whiten(rewards, keep_mask, divisor, shift_mean=False), penalties / divisor


def _whitening_divisor(
    values: Tensor, totals: Tensor, penalties: Tensor, keep_mask: Tensor, groups: Tensor, ppo: PpoMethodConfig
) -> float:
    """Apply `_divisor` to the kept values (R, T) of a whole iteration. `totals` and `penalties` are (R,)."""
    is_scored = keep_mask.any(1)
    peers = groups[is_scored] * ppo.compares_groups
    task_scores = (totals + penalties)[is_scored]
    task_std, penalty_std = (_deviations(each, peers).norm() for each in (task_scores, penalties[is_scored]))
    std = totals.new_tensor(masked_variance(values, keep_mask) + VARIANCE_FLOOR).sqrt()
    return float(_divisor(std, task_std, penalty_std, penalty_unit(task_scores)))


def rewards_to_go(rewards: Tensor, keep_mask: Tensor, gamma: float) -> Tensor:
    """The discounted sum of the rewards from each token on, (R, T)."""
    return compute_gae(rewards, torch.zeros_like(rewards), keep_mask, gamma, lam=1.0)[0]


def _totals(rewards: Tensor) -> Tensor:
    """(R, T) -> (R,) sums in fp64, for which torch would first copy all rewards."""
    return torch.from_numpy(rewards.numpy().sum(1, np.float64))


def _scored_means(values: Tensor, is_scored: Tensor, groups: Tensor) -> Tensor:
    """The mean of each response's scored peers, or else of all scored responses; all (R,). Unscored values are 0."""
    means = _group_sums(values, groups)[0] / _group_sums(is_scored.double(), groups)[0]
    return means.nan_to_num(float(masked_mean(values, is_scored)))


def _deviations(values: Tensor, groups: Tensor) -> Tensor:
    sums, sizes = _group_sums(values, groups)
    return values - sums / sizes


def _group_std(values: Tensor, groups: Tensor) -> Tensor:
    """The unbiased standard deviation of each response's group; all (R,)."""
    squares, sizes = _group_sums(_deviations(values, groups).square(), groups)
    return (squares / (sizes - 1).clamp(min=1)).sqrt()


def _group_sums(values: Tensor, groups: Tensor) -> tuple[Tensor, Tensor]:
    """The sum of `values` over each response's group, and that group's size; all (R,)."""
    _, group, sizes = torch.unique(groups, return_inverse=True, return_counts=True)
    return values.new_zeros(len(sizes)).index_add_(0, group, values)[group], sizes[group]
