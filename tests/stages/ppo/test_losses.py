"""PPO's policy loss and value loss on worked numbers."""

from __future__ import annotations

import math

import pytest
import torch

from rlhf_cli.objectives import PolicyLossInputs
from rlhf_cli.stages.ppo.losses import clipped_loss, value_loss


def one(value):
    return torch.tensor([value], dtype=torch.float64)


def tokens(logprobs, old_logprobs, advantages):
    return PolicyLossInputs(logprobs, old_logprobs, None, advantages, torch.ones_like(logprobs), [len(logprobs)])


@pytest.mark.parametrize(
    ("advantage", "ratio", "loss", "gradient", "clipfrac"),
    [
        (1.0, 1.3, -1.2, 0.0, 1),  # far enough upwards
        (-1.0, 1.3, 1.3, 1.3, 0),  # wrong way: pulled back, d(−Aρ)/d log π = −Aρ
        (1.0, 0.7, -0.7, -0.7, 0),
        (-1.0, 0.7, 0.8, 0.0, 1),  # far enough downwards
        (2.0, 1.1, -2.2, -2.2, 0),
        (0.0, 1.3, 0.0, 0.0, 0),
    ],
)
def test_policy_by_hand(advantage: float, ratio: float, loss: float, gradient: float, clipfrac: int) -> None:
    logprobs = one(-2 + math.log(ratio)).requires_grad_()
    losses, metrics = clipped_loss(tokens(logprobs, one(-2.0), one(advantage)), clip_range=0.2)
    assert losses.item() == pytest.approx(loss)
    assert torch.autograd.grad(losses, logprobs)[0].item() == pytest.approx(gradient)
    assert metrics["clipfrac"].item() == clipfrac


@pytest.mark.parametrize(
    ("value", "target", "loss", "gradient", "clipfrac"),
    [
        (1.0, 0.0, 0.5, 1.0, 0),  # left the range away from the target: (V−R)² = 1 > 0.2²
        (1.0, 2.0, 1.62, 0.0, 1),  # left it towards the target: (0.2 − 2)² = 3.24 > 1
        (-1.0, -2.0, 1.62, 0.0, 1),
        (0.1, 2.0, 1.805, -1.9, 0),  # inside: ½ · 1.9²
    ],
)
def test_value_by_hand(value: float, target: float, loss: float, gradient: float, clipfrac: int) -> None:
    values = one(value).requires_grad_()
    losses, is_clipped = value_loss(values, one(0.0), one(target), clip_range=0.2)
    assert losses.item() == pytest.approx(loss)
    assert torch.autograd.grad(losses, values)[0].item() == pytest.approx(gradient)
    assert is_clipped.item() == clipfrac


def test_a_nan_is_not_hidden():
    assert clipped_loss(tokens(one(math.nan), one(0.0), one(1.0)), 0.2)[0].isnan()
    assert value_loss(one(math.nan), one(0.0), one(1.0), 0.2)[0].isnan()


def test_a_ratio_that_overflows_does_not_make_clipped_tokens_nan() -> None:
    logprobs = torch.zeros(3, requires_grad=True)
    old = torch.tensor([-1000.0, -1000.0, 0.0])
    losses, _ = clipped_loss(tokens(logprobs, old, torch.tensor([1.0, 0.0, 2.0])), 0.2)
    assert losses.tolist() == pytest.approx([-1.2, 0, -2])
    assert torch.autograd.grad(losses.sum(), logprobs)[0].tolist() == pytest.approx([0, 0, -2])
