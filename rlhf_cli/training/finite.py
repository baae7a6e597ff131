"""End a run whose loss or gradient is not finite, and say how to resume it at a lower learning rate."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from operator import attrgetter
from pathlib import Path

from rlhf_cli.common.files import read_object
from rlhf_cli.errors import RunFailed
from rlhf_cli.options.automatic.composed import CHOICES
from rlhf_cli.options.automatic.optimization import CRITIC_RATE, RATE
from rlhf_cli.options.schema import RlConfig, SupervisedConfig
from rlhf_cli.store.layout import has_checkpoint
from rlhf_cli.training.run.advice import lower_rate
from rlhf_cli.training.run.commands import as_value, describe_overrides

CRITIC_METRICS = ("loss/value_avg", "critic_grad_norm")


def check_finite(
    config: SupervisedConfig | RlConfig,
    step: int,
    losses: Mapping[str, float],
    norms: Mapping[str, float],
    scales_loss: bool,
    suspects: str,
) -> None:
    """Raise RunFailed if a loss or a gradient norm of an optimizer step is not finite.

    Args:
        step: Its number, from 1.
        losses, norms: By metric name.
        scales_loss: fp16's loss scaler is on, and skips a step whose gradient is not finite.
        suspects: What to check besides the learning rate and the precision.
    """
    checked = losses if scales_loss else {**losses, **norms}
    broken = {name: f"{name} became {value}" for name, value in checked.items() if not math.isfinite(value)}
    if broken:
        rates = {CRITIC_RATE if name in CRITIC_METRICS else RATE for name in broken}
        advice = recovery_advice(config, suspects, rates)
        raise RunFailed(f"optimizer step {step}: {', '.join(broken.values())}. {advice}")


def recovery_advice(config: SupervisedConfig | RlConfig, suspects: str, rates: Collection[str] = (RATE,)) -> str:
    """Return the advice for a diverged run. `rates` are the learning-rate options of the models that diverged."""
    run_dir = Path(config.run_dir or "")
    lower = [lower_rate(attrgetter(key)(config) or config.optim.lr, key) for key in sorted(rates)]
    overrides = [f"run_dir={as_value(str(run_dir))}", "resume=edited", *lower]  # its name may contain the rate
    action = "resume from the newest checkpoint" if has_checkpoint(run_dir) else "start over (there is no checkpoint)"
    command = read_object(run_dir / CHOICES).get("last_command") or {"words": [], "stage": config.stage}
    lines = [f"To {action} at a lower rate, {describe_overrides(command['words'], command['stage'], overrides)}"]
    precision = " and use model.dtype=bf16" if config.model.dtype == "fp16" else ""
    lines.append("Put the new rate into your script or config file too.")
    lines.append(f"If it fails again, check {suspects}{precision}. Other data or options need resume=redo.")
    return "\n".join(lines)
