"""Try a user's advantage estimator and policy loss on made-up responses, before any model is loaded."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from itertools import accumulate

import torch
from torch import Tensor

from rlhf_cli.objectives import AdvantageInputs, PolicyLossInputs
from rlhf_cli.objectives.function import ObjectiveFunction
from rlhf_cli.objectives.policy import traits_of
from rlhf_cli.objectives.trial import TrialBatch, gradient_of, is_close, trial, try_loss
from rlhf_cli.options.schema import PpoMethodConfig

# The responses of the loss's trial: tokens, advantage, how far the policy has moved in nats per token, and a factor for
# log-probabilities and entropies. The last two are of a confident policy, which is where many added terms begin.
TRIAL_RESPONSES = (
    (4, 1.0, 0.0, 1.0),
    (3, -0.5, 0.0, 1.0),
    (1, 0.0, 0.0, 1.0),
    (5, 0.0, 0.1, 1.0),
    (6, 1.5, 1.0, 1.0),
    (7, -1.2, 3.0, 1.0),
    (6, 0.0, 3.0, 1e-3),
    (6, 0.8, 0.0, 1e-3),
)
RESERVED_METRICS = ("approxkl", "entropy")  # logged as policy/NAME_avg for every loss


def try_policy_loss(loss: ObjectiveFunction) -> tuple[str, ...]:
    """Check a user's loss and its declarations. Returns the names of its metrics, or raises ConfigError."""
    traits = traits_of(loss.function)
    with trial():
        batch = _loss_batch(traits.needs_reference)
        output = try_loss(loss, batch)
        if taken := [name for name in output.metrics if name in RESERVED_METRICS]:
            raise loss.failed(f"returned the metric {taken[0]}, which is logged already; remove or rename it")
        if traits.scales_with_advantages and not _scales_with_advantages(loss, batch, output.losses):
            raise loss.failed(
                "declares scales_with_advantages=True, but multiplying the advantages does not multiply the loss;"
                " remove the declaration"
            )
    return tuple(output.metrics)


def try_estimator(
    estimator: ObjectiveFunction, estimate: Callable[[AdvantageInputs], Tensor], ppo: PpoMethodConfig
) -> None:
    """Check a user's estimator, which `estimate` calls and validates. Raises ConfigError."""
    with trial():
        rewards = _trial_rewards(ppo)
        advantages = estimate(_advantage_batch(ppo, rewards))
        other_advantages = estimate(_advantage_batch(ppo, rewards.maximum(rewards.roll(1))))  # would move any state
        if not advantages.any() and not other_advantages.any():
            graded = torch.linspace(-1, 2, ppo.group_size).double().repeat(len(rewards) // ppo.group_size)
            if not estimate(_advantage_batch(ppo, graded)).any():
                raise estimator.failed(
                    f"returned only zeros for unequal rewards in groups of {ppo.group_size}, so nothing would be"
                    " trained; check it and ppo.samples_per_prompt"
                )
        if not torch.equal(advantages, estimate(_advantage_batch(ppo, rewards))):
            raise estimator.failed(
                "gives other values in a second call, but all ranks and a resumed run must get the same; do not use"
                " state or unseeded random numbers"
            )


def _loss_batch(has_reference: bool) -> TrialBatch:
    generator = torch.Generator().manual_seed(0)
    lengths = [response[0] for response in TRIAL_RESPONSES]
    _, advantages, drift, scale = torch.tensor(TRIAL_RESPONSES).repeat_interleave(torch.tensor(lengths), 0).T
    noise = torch.rand(4, len(drift), generator=generator)
    logprobs = scale * (-0.5 - 3 * noise[0])
    old_logprobs = (logprobs + drift * (2 * noise[1] - 1)).clamp(max=-1e-4)
    ref_logprobs = (logprobs + drift * (2 * noise[2] - 1)).clamp(max=-1e-4)
    ref_logprobs[-lengths[-1] :] -= 0.5  # a later iteration's first step: only the reference differs
    logprobs.requires_grad_()
    entropy = (scale * (0.1 + 3 * noise[3])).requires_grad_()

    def record(start: int, own_lengths: list[int]) -> PolicyLossInputs:
        tokens = slice(start, start + sum(own_lengths))
        reference = ref_logprobs[tokens] if has_reference else None
        return PolicyLossInputs(
            logprobs[tokens], old_logprobs[tokens], reference, advantages[tokens], entropy[tokens], own_lengths
        )

    starts = accumulate(lengths[:-1], initial=0)
    parts = [(record(start, [length]), length) for start, length in zip(starts, lengths, strict=True)]
    return TrialBatch(record(0, lengths), parts, [logprobs, entropy], "token")


def _scales_with_advantages(loss: ObjectiveFunction, batch: TrialBatch, losses: Tensor) -> bool:
    factors = torch.tensor([0.0, 0.01, 0.5, 3.0, 100.0])[torch.arange(len(losses)) % 5]
    scaled = loss.losses(replace(batch.whole, advantages=factors * batch.whole.advantages), len(losses), "token").losses
    expected = factors * losses
    gradients = [gradient_of(loss, values, batch.leaves) for values in (scaled, expected)]
    return is_close(scaled, expected) and is_close(*gradients)


def _trial_rewards(ppo: PpoMethodConfig) -> Tensor:
    """Rewards of 0 and 1, (R,). The first groups have none, all, one, and all but one correct; the others half."""
    group_size = ppo.group_size
    num_groups = max(ppo.rollout_batch_size // group_size, 6)
    rewards = (torch.arange(num_groups * group_size) % 2).view(num_groups, group_size)
    num_correct = torch.tensor([0, group_size, 1, group_size - 1])
    rewards[:4] = torch.arange(group_size) < num_correct[:, None]
    return rewards.flatten().double()


def _advantage_batch(ppo: PpoMethodConfig, rewards: Tensor) -> AdvantageInputs:
    rows = torch.arange(len(rewards))
    groups = rows // ppo.group_size
    lengths = 1 + rows % 3
    positions = torch.arange(3)
    mask = positions < lengths[:, None]
    token_rewards = (rewards[:, None] * (positions == lengths[:, None] - 1)).float()
    values = torch.rand(mask.shape, generator=torch.Generator().manual_seed(0)) * mask
    penalties = torch.zeros_like(rewards)
    return AdvantageInputs(rewards, token_rewards, mask, groups, values if ppo.has_critic else None, penalties)
