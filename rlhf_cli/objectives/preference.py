"""The inputs of `dpo.loss`, and the trial of a user's loss. `PreferenceLossInputs` is public."""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from rlhf_cli.objectives.function import ObjectiveFunction
from rlhf_cli.objectives.trial import TrialBatch, trial, try_loss

# Made-up pairs: log π_ref, log π − log π_ref and tokens of the chosen response, then the same of the rejected one.
TRIAL_PAIRS = (
    (-42.0, 0.0, 20, -35.5, 0.0, 14),  # the first step, in which the policy equals the reference
    (-18.5, 1.5, 9, -60.0, -2.0, 31),
    (-3.25, -0.75, 1, -7.0, 1.25, 3),
    (-12.0, 0.0, 6, -12.5, 0.0, 6),
    (-310.0, -4.0, 180, -255.0, -16.0, 120),
    (-75.0, -6.5, 40, -90.0, 3.0, 52),
)
TRIAL_PARTS = (slice(0, 1), slice(1, 3), slice(3, 6))


@dataclass(frozen=True)
class PreferenceLossInputs:
    """P pairs of a chosen and a rejected response. A ranking gives one pair for every two responses of different rank.

    All tensors have shape (P,). Log-probabilities are summed over a response's tokens. Values are fp32 in training, and
    fp64 on the CPU in evaluation.

    Attributes:
        chosen_rewards, rejected_rewards: β (log π − log π_ref), with a gradient.
        chosen_logprobs, rejected_logprobs: log π, with a gradient.
        ref_chosen_logprobs, ref_rejected_logprobs: log π_ref.
        chosen_lengths, rejected_lengths: The number of tokens in those sums, at least 1; int64.
        beta: `dpo.beta`.
    """

    chosen_rewards: Tensor
    rejected_rewards: Tensor
    chosen_logprobs: Tensor
    rejected_logprobs: Tensor
    ref_chosen_logprobs: Tensor
    ref_rejected_logprobs: Tensor
    chosen_lengths: Tensor
    rejected_lengths: Tensor
    beta: float


def try_preference_loss(loss: ObjectiveFunction, beta: float) -> tuple[str, ...]:
    """Call a loss on `TRIAL_PAIRS` as training and evaluation would, and return the names of its metrics.

    Raises:
        ConfigError: The loss fails a check of `try_loss`.
    """
    with trial():
        pairs = torch.tensor(TRIAL_PAIRS).view(-1, 2, 3)
        ref_logprobs, log_ratios, lengths = pairs.unbind(-1)  # each (P, 2)
        logprobs = (ref_logprobs + log_ratios).requires_grad_()

        def inputs(part: slice, dtype: torch.dtype = torch.float32) -> PreferenceLossInputs:
            policy = logprobs[part].to(dtype)
            reference = ref_logprobs[part].to(dtype)
            rewards = beta * (policy - reference)
            return PreferenceLossInputs(
                chosen_rewards=rewards[:, 0],
                rejected_rewards=rewards[:, 1],
                chosen_logprobs=policy[:, 0],
                rejected_logprobs=policy[:, 1],
                ref_chosen_logprobs=reference[:, 0],
                ref_rejected_logprobs=reference[:, 1],
                chosen_lengths=lengths[part, 0].long(),
                rejected_lengths=lengths[part, 1].long(),
                beta=beta,
            )

        parts = [(inputs(part), part.stop - part.start) for part in TRIAL_PARTS]
        metric_names = tuple(try_loss(loss, TrialBatch(inputs(slice(None)), parts, [logprobs], "pair")).metrics)
        with torch.no_grad():
            loss.check_metric_names(loss.losses(inputs(slice(None), torch.float64), len(pairs), "pair"), metric_names)
    return metric_names
