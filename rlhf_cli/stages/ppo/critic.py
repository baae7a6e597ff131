"""The scale of the critic's values, and how well they predict the returns.

Shapes: values, returns, rewards and keep_mask are (R, T), for R responses of at most T sampled tokens.
"""

from __future__ import annotations

from torch import Tensor

from rlhf_cli.models.heads.reward_head import ScoreScale
from rlhf_cli.ops.masks import masked_mean, masked_variance
from rlhf_cli.options.schema import PpoMethodConfig
from rlhf_cli.stages.ppo.advantages import rewards_to_go, scaled_rewards
from rlhf_cli.stages.ppo.alarms import EXPLAINED
from rlhf_cli.stages.ppo.batch import RolloutBatch
from rlhf_cli.stages.ppo.state import PpoState
from rlhf_cli.training.rl.models import Models


def calibrate_critic(
    models: Models,
    batch: RolloutBatch,
    rewards: Tensor,
    task_scores: Tensor,
    state: PpoState,
    ppo: PpoMethodConfig,
    reward_unit: float = 1.0,
) -> dict[str, float]:
    """Measure how well the critic has predicted the returns. Returns that metric, or nothing without a critic.

    In the first iteration, this also rescales the critic to the returns, in `models`, `state` and `batch.values`.

    Args:
        task_scores: Each response's reward before the KL and length penalties, (R,).
        reward_unit: The standard deviation by which the rewards were normalized.
    """
    if batch.values is None or batch.scores.isnan().all():
        return {}
    keep_mask = batch.scored_mask
    rewards, _ = scaled_rewards(rewards, task_scores, keep_mask, batch.groups, ppo)
    returns = rewards_to_go(rewards, keep_mask, ppo.gamma)
    if state.iteration == 0:
        conversion = state.critic_unit / reward_unit if state.critic_unit else 1.0
        factor, shift = initial_value_scale(conversion * batch.values, returns, keep_mask)
        factor *= conversion
        batch.values = factor * batch.values + shift
        old_scale = models.value_scale
        models.value_scale = ScoreScale(factor * old_scale.factor, factor * old_scale.shift + shift)
        state.value_scale = list(models.value_scale)
    return {EXPLAINED: explained_variance(batch.values, returns, keep_mask)}


def explained_variance(values: Tensor, returns: Tensor, keep_mask: Tensor) -> float:
    """1 − Var(return − value) / Var(return): 1 for a perfect critic, 0 for a constant one or for equal returns.

    Args:
        returns: Rewards to go. GAE's returns would not do, since they contain the values.
    """
    total = masked_variance(returns, keep_mask)
    return 1.0 - masked_variance(returns - values, keep_mask) / total if total > 0 else 0.0


def initial_value_scale(values: Tensor, returns: Tensor, keep_mask: Tensor) -> tuple[float, float]:
    """Return (factor, shift) such that factor x values + shift has the mean of the returns.

    A new head gives the same value everywhere, and its factor is the returns' standard deviation. Otherwise it is 1.
    """
    unit = masked_variance(returns, keep_mask) ** 0.5 if masked_variance(values, keep_mask) == 0 else 1.0
    factor = unit or 1.0
    return factor, float(masked_mean(returns.double(), keep_mask) - factor * masked_mean(values.double(), keep_mask))


def value_unit(values: Tensor, returns: Tensor, keep_mask: Tensor) -> float:
    """The unit of the value loss and its clipping range, which makes both independent of the rewards' scale.

    It is the returns' standard deviation, or the critic's root mean square error if that is larger; 1 if both are 0.
    """
    squared_error = float(masked_mean((returns - values).double().square(), keep_mask))
    return max(masked_variance(returns, keep_mask), squared_error) ** 0.5 or 1.0
