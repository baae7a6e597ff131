"""PPO's policy loss and value loss, per token, and the wrapper through which any policy loss is called.

Shapes: N trained tokens of a micro-batch, one response after the other.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import torch
from torch import Tensor

from rlhf_cli.errors import ConfigError, Problem
from rlhf_cli.objectives import PolicyLossInputs, policy_loss
from rlhf_cli.objectives.function import LossOutput, ObjectiveFunction
from rlhf_cli.objectives.policy import traits_of
from rlhf_cli.objectives.policy_trial import try_policy_loss
from rlhf_cli.options.schema import PpoMethodConfig

CLIP_FRACTION = "clipfrac"


@policy_loss(scales_with_advantages=True, needs_reference=False)
def clipped_loss(
    batch: PolicyLossInputs, clip_range: float, clip_range_high: float | None = None, per_response: bool = False
) -> tuple[Tensor, dict[str, Tensor]]:
    """The clipped surrogate, max(−A r, −A clip(r, 1 − ε, 1 + ε)) with r = π / π_old (arXiv 1707.06347, eq. 7).

    Args:
        clip_range: ε.
        clip_range_high: Another ε above 1 (DAPO's clip-higher).
        per_response: Use GSPO's ratio; see `log_ratios`.

    Returns:
        The loss of each token, and whether it is clipped; (N,) each.
    """
    advantages = batch.advantages
    log_ratio = log_ratios(batch.logprobs, batch.old_logprobs, batch.lengths, per_response)
    with torch.no_grad():
        ratio = log_ratio.exp()
        clipped_ratio = ratio.clamp(1 - clip_range, 1 + (clip_range if clip_range_high is None else clip_range_high))
        # Also False where A = 0 and the ratio has overflowed, which gives NaN.
        is_unclipped = -advantages * ratio >= -advantages * clipped_ratio
    # Clipped tokens stay out of exp, where an overflow would make their gradient 0 · inf = NaN.
    ratio = log_ratio.masked_fill(~is_unclipped, 0.0).exp()
    losses = torch.where(is_unclipped, -advantages * ratio, -advantages * clipped_ratio)
    return losses, {CLIP_FRACTION: ~is_unclipped}


def log_ratios(logprobs: Tensor, old_logprobs: Tensor, lengths: Sequence[int], per_response: bool) -> Tensor:
    """Return log(π / π_old) of each token, (N,).

    Args:
        lengths: The number of tokens of each response.
        per_response: Give each token its response's mean (GSPO, arXiv 2507.18071, eq. 7).
    """
    if per_response and lengths:
        means = [part.mean().expand(len(part)) for part in (logprobs - old_logprobs).split(list(lengths))]
        logprobs = old_logprobs + torch.cat(means)
    return logprobs - old_logprobs


def value_loss(values: Tensor, old_values: Tensor, returns: Tensor, clip_range: float) -> tuple[Tensor, Tensor]:
    """The clipped value loss, ½ max((V − R)², (clip(V, V_old ± ε) − R)²).

    Args:
        values, old_values, returns: V with a gradient, V_old and R; (N,) each.

    Returns:
        The loss of each token, and whether it is clipped; (N,) each.
    """
    error = (values - returns).square()
    clipped_error = (torch.clamp(values, old_values - clip_range, old_values + clip_range) - returns).square()
    return 0.5 * torch.maximum(error, clipped_error), clipped_error > error


class PolicyLoss:
    """The loss that `ppo.loss` names.

    Attributes:
        traits: The work that it can do without.
        metric_names: Of the metrics that it returns, sorted.

    Raises:
        ConfigError: A user's function cannot be loaded, or fails its trial.
    """

    def __init__(self, ppo: PpoMethodConfig):
        if ppo.loss == "clip":
            options = {
                "clip_range": ppo.clip_range,
                "clip_range_high": ppo.clip_range_high,
                "per_response": ppo.ratio == "response",
            }
            self.function = ObjectiveFunction("ppo.loss", ppo.loss, clipped_loss, options)
            self.metric_names: tuple[str, ...] = (CLIP_FRACTION,)
        else:
            self.function = ObjectiveFunction.load("ppo.loss", ppo.loss, ppo.loss_kwargs)
            self.metric_names = try_policy_loss(self.function)
        self.traits = traits_of(self.function.function)
        if self.traits.needs_reference and isinstance(ppo.kl_samples, int):
            reason = f"has no effect, since {ppo.loss} gets the reference of all responses"
            advice = "remove it, or declare @policy_loss(needs_reference=False)"
            raise ConfigError(Problem("ppo.kl_samples", f"{reason}; {advice}"))

    def __call__(self, batch: PolicyLossInputs, weights: Tensor, importance: Tensor) -> LossOutput:
        """Return the losses times `weights` and `importance`, and the unweighted metrics; (N,) each."""
        if not batch.lengths:  # this rank only keeps in step with the others
            return LossOutput(batch.logprobs, dict.fromkeys(self.metric_names, weights))
        if self.traits.scales_with_advantages:
            batch = replace(batch, advantages=weights * batch.advantages * importance)
        output = self.function.losses(batch, len(weights), "token")
        self.function.check_metric_names(output, self.metric_names)
        if self.traits.scales_with_advantages:
            return output
        return output._replace(losses=weights * importance * output.losses)
