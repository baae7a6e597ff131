"""Alarms about a run as a whole, and the options that would make the next run train more."""

from __future__ import annotations

import math
from typing import NamedTuple

from rlhf_cli.data.batches import num_steps, steps_per_epoch
from rlhf_cli.schema import RlConfig, SupervisedConfig

FEW_STEPS = 20  # a run with fewer optimizer steps gets a warning
ADVISED_STEPS = 40
SMALL_BATCH = 8  # rows per step; advice never goes below it
RATE_FACTOR = 3  # the usual spacing of a learning rate sweep
HIGHEST_RATE = 10  # times the default; beyond it, a higher rate is no sound advice


class Alarm(NamedTuple):
    """A warning that is stored in the manifest, and shown in the summary and the report.

    Attributes:
        name: Identifies the kind of problem.
        step: The step or iteration after which it was raised; 0 if it was known before training.
        message: The observation and the advice.
    """

    name: str
    step: int
    message: str

    @property
    def text(self) -> str:
        return f"warning: {self.message}"


def few_steps(config: SupervisedConfig | RlConfig, num_rows: int, world_size: int) -> Alarm | None:
    """The alarm for a run that is planned with too few optimizer steps.

    Args:
        num_rows: Rows per epoch; only supervised stages use it.
    """
    steps = planned_steps(config, num_rows)
    if steps >= FEW_STEPS:
        return None
    count = "1 optimizer step" if steps == 1 else f"{steps} optimizer steps"
    options = " ".join(longer_run(config, num_rows, world_size))
    message = f"this run has only {count}, which is rarely enough to change a model. To train longer, set: {options}"
    return Alarm("few_steps", 0, message)


def planned_steps(config: SupervisedConfig | RlConfig, num_rows: int) -> int:
    if isinstance(config, RlConfig):
        return config.iterations.num_iterations * config.iterations.num_steps
    train = config.train
    return num_steps(num_rows, train.global_batch_size, train.epochs, train.max_steps)


def longer_run(config: SupervisedConfig | RlConfig, num_rows: int, world_size: int) -> list[str]:
    """Overrides that give at least twice the optimizer steps, and at least `ADVISED_STEPS`."""
    wanted = max(ADVISED_STEPS, 2 * planned_steps(config, num_rows))
    if isinstance(config, RlConfig):
        return [f"{config.stage}.num_iterations={math.ceil(wanted / config.iterations.num_steps)}"]
    train = config.train
    if train.max_steps is not None:  # it overrides train.epochs
        return [f"train.max_steps={wanted}"]
    # Smaller batches give more steps without more work, and without repeating the rows more often.
    smallest = world_size * math.ceil(SMALL_BATCH / world_size)
    size = train.global_batch_size
    while size > smallest and num_steps(num_rows, size, train.epochs, None) < wanted:
        size = max(smallest, size // (2 * world_size) * world_size)
    options = []
    if num_steps(num_rows, size, train.epochs, None) < wanted:
        options.append(f"train.epochs={math.ceil(wanted / steps_per_epoch(num_rows, size))}")
    if size != train.global_batch_size:
        options.append(f"train.global_batch_size={size}")
        if size % (train.micro_batch_size * world_size):
            options.append(f"train.micro_batch_size={math.gcd(size // world_size, train.micro_batch_size)}")
    return options


def stronger_run(config: SupervisedConfig | RlConfig, num_rows: int, world_size: int, default_lr: float) -> str:
    """Advice for a run whose model hardly changed.

    Args:
        config: With the learning rate that was used.
        default_lr: The rate that the run would have had without `optim.lr`.
    """
    lr = config.optim.lr
    longer = " ".join(longer_run(config, num_rows, world_size))
    higher = f"optim.lr={_short(max(RATE_FACTOR * lr, default_lr))}"
    higher += "".join(f" {key}={value:g}" for key, value in config.options_following_rate.items() if value)
    if RATE_FACTOR * lr > HIGHEST_RATE * default_lr:
        return f"Run it again in a new run_dir with: {longer}"
    if planned_steps(config, num_rows) < FEW_STEPS:
        options = f"{higher} {longer}" if is_low_rate(lr, default_lr) else longer
        return f"Run it again in a new run_dir with: {options}"
    return f"Run it again in a new run_dir with a higher learning rate ({higher}), or for longer ({longer})"


def is_low_rate(lr: float, default_lr: float) -> bool:
    return RATE_FACTOR * lr <= default_lr


def lower_rate(lr: float) -> str:
    """The override for a run that went too far."""
    return f"optim.lr={_short(lr / RATE_FACTOR)}"


def _short(rate: float) -> str:
    """Two significant digits, as users type them: 6e-5, 1.5e-4."""
    digits, exponent = f"{rate:.1e}".split("e")
    return f"{digits.removesuffix('.0')}e{int(exponent)}"
