"""PPO's policy loss and value loss on worked numbers."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor

from rlhf_cli.stages.ppo.losses import ppo_policy_loss, ppo_value_loss

NAN = math.nan
KEPT = torch.ones(1, 1, dtype=torch.bool)


def one(value: float) -> Tensor:
    return torch.tensor([[value]], dtype=torch.float64)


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
    found, stats = ppo_policy_loss(logprobs, one(-2.0), one(advantage), KEPT, clip_range=0.2)
    assert found.item() == pytest.approx(loss)
    assert torch.autograd.grad(found, logprobs)[0].item() == pytest.approx(gradient)
    expected = (clipfrac, 0.5 * math.log(ratio) ** 2, ratio, (ratio - 1) ** 2)
    assert [s.item() for s in stats] == pytest.approx(expected)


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
    found, stats = ppo_value_loss(values, one(0.0), one(target), KEPT, clip_range=0.2)
    assert found.item() == pytest.approx(loss)
    assert torch.autograd.grad(found, values)[0].item() == pytest.approx(gradient)
    assert [s.item() for s in stats] == pytest.approx([clipfrac, (value - target) ** 2])


@pytest.mark.parametrize("compute", [ppo_policy_loss, ppo_value_loss])
def test_kept_tokens_in_micro_batches(compute: Callable[..., Any]) -> None:
    """Whatever stands where no token is kept; each part is divided by the tokens of all. Only the new model learns."""
    keep = torch.tensor([[True, True, False], [True, False, False]])
    given = torch.tensor([[[0.5, -0.1, NAN], [0.3, NAN, 7.0]], [[0.0] * 3] * 2, [[1.0, -2.0, NAN]] * 2])
    new, old, third = given.requires_grad_()
    loss, stats = compute(new, old, third, keep, 0.2)
    parts = [compute(new[i], old[i], third[i], keep[i], 0.2, 3) for i in (0, 1)]
    assert sum(part.item() for part, _ in parts) == pytest.approx(loss.item())
    assert [sum(s).item() for s in zip(*(p[1] for p in parts), strict=True)] == pytest.approx([s.item() for s in stats])
    gradient = torch.autograd.grad(loss, given)[0]
    torch.testing.assert_close(torch.autograd.grad(parts[0][0] + parts[1][0], given)[0], gradient)
    assert not gradient[0][~keep].any()
    assert not gradient[1:].any()
    assert compute(torch.full_like(new, NAN), old, third, keep, 0.2)[0].isnan(), "a kept nan is not hidden"


def test_a_ratio_that_overflows_does_not_make_clipped_tokens_nan() -> None:
    logprobs = torch.zeros(1, 3, requires_grad=True)
    old = torch.tensor([[-1000.0, -1000.0, 0.0]])
    loss, _ = ppo_policy_loss(logprobs, old, torch.tensor([[1.0, 0.0, 2.0]]), torch.ones(1, 3, dtype=torch.bool), 0.2)
    assert loss.item() == pytest.approx((-1.2 - 0 - 2) / 3)
    assert torch.autograd.grad(loss, logprobs)[0][0].tolist() == pytest.approx([0, 0, -2 / 3])
