"""The inputs of `ppo.advantage` and `ppo.loss`. These names are public."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch import Tensor

TRAITS = "rlhf_loss_traits"  # the attribute that `policy_loss` sets


@dataclass(frozen=True)
class AdvantageInputs:
    """All R responses of an iteration, padded to T sampled tokens, on the CPU. Padding is 0.

    Attributes:
        rewards: Each response's total reward, which is its score less any KL penalty in the reward; (R,) fp64.
        token_rewards: The same per token, with the score on the last one; (R, T) fp32.
        mask: True for sampled tokens; (R, T) bool.
        groups: Equal for the responses to one prompt, which are consecutive; (R,) int64.
        values: The critic's value before each token; (R, T) fp32, or None without a critic.
        penalties: The KL and length penalties, which are already subtracted from `rewards`; (R,) fp64.
    """

    rewards: Tensor
    token_rewards: Tensor
    mask: Tensor
    groups: Tensor
    values: Tensor | None
    penalties: Tensor = field(default_factory=lambda: torch.zeros(()))


@dataclass(frozen=True)
class PolicyLossInputs:
    """The N trained tokens of some whole responses, one response after the other and without padding.

    Attributes:
        logprobs: Under the policy that is being trained, with a gradient; (N,) fp32.
        old_logprobs: Under the policy before this iteration's first step; (N,).
        ref_logprobs: Under the reference; (N,), or None if the loss declares `needs_reference=False`.
        advantages: (N,).
        entropy: Of the policy's whole next-token distribution, with a gradient; (N,).
        lengths: The number of tokens of each response, for `Tensor.split`.
    """

    logprobs: Tensor
    old_logprobs: Tensor
    ref_logprobs: Tensor | None
    advantages: Tensor
    entropy: Tensor
    lengths: list[int]


class LossTraits(NamedTuple):
    """The declarations of `policy_loss`. The defaults are right for any loss."""

    scales_with_advantages: bool = False
    needs_reference: bool = True


def policy_loss[FunctionT: Callable[..., Any]](
    *, scales_with_advantages: bool = False, needs_reference: bool = True
) -> Callable[[FunctionT], FunctionT]:
    """Declare which work a policy loss can do without. A loss without this decorator gets everything.

    Args:
        scales_with_advantages: Multiplying a token's advantage by c >= 0 multiplies its loss by c. Responses whose
            advantages are all zero are then skipped, and token weights are applied to the advantages.
        needs_reference: False if the loss does not read `ref_logprobs`. Without a KL penalty, the reference then
            reads only a sample of the responses.
    """

    def declare(function: FunctionT) -> FunctionT:
        setattr(function, TRAITS, LossTraits(scales_with_advantages, needs_reference))
        return function

    return declare


def traits_of(function: Callable[..., Any]) -> LossTraits:
    return getattr(function, TRAITS, LossTraits())
