"""End a run whose loss or gradient is not finite."""

from __future__ import annotations

import math
from collections.abc import Mapping

from rlhf_cli.errors import RunFailed


def check_finite(
    step: int, losses: Mapping[str, float], norms: Mapping[str, float], scales_loss: bool, advice: str
) -> None:
    """Raise RunFailed if a loss or a gradient norm of an optimizer step is not finite.

    Args:
        step: Its number, from 1.
        losses, norms: By metric name.
        scales_loss: fp16's loss scaler is on, and skips a step whose gradient is not finite.
        advice: What to check besides the learning rate and the precision.
    """
    checked = losses if scales_loss else {**losses, **norms}
    broken = [f"{name} became {value}" for name, value in checked.items() if not math.isfinite(value)]
    if broken:
        raise RunFailed(
            f"optimizer step {step}: {', '.join(broken)}. Earlier checkpoints are kept. Lower optim.lr, use"
            f" model.dtype=bf16 or fp32, or {advice}."
        )
