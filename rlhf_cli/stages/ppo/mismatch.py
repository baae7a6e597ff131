"""Corrections for tokens that the old policy did not sample exactly.

The engine rounds differently from the trainer, may thus choose other experts, and has older weights under ppo.lag.
Both corrections read the ratio π_old / π_engine, which is the same in every step of an iteration.

Shapes: N trained tokens of a micro-batch, one response after the other.
"""

from __future__ import annotations

from dataclasses import replace

import torch
from torch import Tensor

from rlhf_cli.objectives import PolicyLossInputs
from rlhf_cli.options.schema import PpoMethodConfig
from rlhf_cli.stages.ppo.losses import log_ratios

MASKED_TOKENS = "rollout/masked_tokens"


def importance_weights(inputs: PolicyLossInputs, engine_logprobs: Tensor, cap: float) -> Tensor:
    """Return each token's ratio, truncated at `cap` (Ionides 2008); (N,), like `engine_logprobs`.

    This is decoupled PPO (Hilton et al., arXiv 2110.00641): the loss clips around the old policy, and the weight leads
    from there to the distribution that sampled the token.
    """
    return (inputs.old_logprobs - engine_logprobs).exp().clamp(max=cap)


def ratio_mask(inputs: PolicyLossInputs, engine_logprobs: Tensor, ppo: PpoMethodConfig) -> Tensor:
    """Return True for tokens whose own ratio and whose response's are within bounds; (N,), like `engine_logprobs`.

    A response's ratio is the geometric mean over its tokens. Their product would mask responses for being long.
    """
    keep_mask = torch.ones_like(engine_logprobs, dtype=torch.bool)
    for bounds, per_response in ((ppo.mask_tokens_outside, False), (ppo.mask_responses_outside, True)):
        if bounds is not None:
            low, high = bounds
            ratio = log_ratios(inputs.old_logprobs, engine_logprobs, inputs.lengths, per_response).exp()
            keep_mask &= (low <= ratio) & (ratio <= high)
    return keep_mask


def detach_masked(inputs: PolicyLossInputs, keep_mask: Tensor) -> PolicyLossInputs:
    """Stop the gradient of the tokens outside `keep_mask` (N,).

    A zero weight is not enough where a token's loss reads the rest of its response, as in GSPO.
    """
    return replace(
        inputs,
        logprobs=inputs.logprobs.where(keep_mask, inputs.logprobs.detach()),
        entropy=inputs.entropy.where(keep_mask, inputs.entropy.detach()),
    )
