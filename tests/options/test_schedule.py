"""Learning rates by hand."""

from __future__ import annotations

import math

import pytest

from rlhf_cli.options.schedule import learning_rate, warmup_steps
from rlhf_cli.options.schema import OptimConfig

HALF = math.sqrt(0.5) / 2  # cos(pi/4) / 2
COSINE = [1.0, 0.5 + HALF, 0.5, 0.5 - HALF]


@pytest.mark.parametrize(
    ("options", "rates"),
    [
        ({"schedule": "constant"}, [1.0] * 4),
        ({"schedule": "linear"}, [1.0, 0.75, 0.5, 0.25]),  # towards 0
        ({"schedule": "linear", "min_lr_ratio": 0.2}, [1.0, 0.8, 0.6, 0.4]),
        ({"schedule": "cosine"}, [0.1 + 0.9 * share for share in COSINE]),  # towards a tenth
        ({"schedule": "cosine", "min_lr_ratio": 0.0}, COSINE),
        ({"schedule": "inverse_sqrt"}, [1.0, 0.5**0.5, 3**-0.5, 0.5]),
        # the warm-up reaches the rate with its last step
        ({"schedule": "linear", "warmup_ratio": 0.4}, [0.25, 0.5, 0.75, 1.0, *(1 - i / 6 for i in range(6))]),
        (
            {"schedule": "inverse_sqrt", "warmup_ratio": 0.4},
            [0.25, 0.5, 0.75, 1.0, *((4 / i) ** 0.5 for i in range(5, 11))],
        ),
    ],
)
def test_rates(options: dict[str, object], rates: list[float]) -> None:
    optim = OptimConfig(**({"lr": 1.0, "warmup_ratio": 0.0, "min_warmup_steps": 0} | options))  # type: ignore[arg-type]
    assert [learning_rate(optim, step, len(rates)) for step in range(len(rates))] == pytest.approx(rates)


@pytest.mark.parametrize(
    ("ratio", "least", "total", "steps"),
    [(0.03, 5, 1000, 30), (0.03, 5, 100, 5), (0.5, 0, 3, 2), (0.03, 5, 3, 3), (0.0, 5, 100, 0)],
)
def test_how_long_the_warm_up_is(ratio: float, least: int, total: int, steps: int) -> None:
    assert warmup_steps(OptimConfig(warmup_ratio=ratio, min_warmup_steps=least), total) == steps
