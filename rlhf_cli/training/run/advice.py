"""A dry run's warning of a short run, and the options that would make the next run train more."""

from __future__ import annotations

import math
import shlex
from typing import NamedTuple

from rlhf_cli.common.notices import notify
from rlhf_cli.options.schedule import num_steps, steps_per_epoch
from rlhf_cli.options.schema import STAGES, RlConfig, SupervisedConfig, TrainConfig, TrainingStageConfig
from rlhf_cli.options.schema.effects import length_options
from rlhf_cli.options.schema.options import Unset
from rlhf_cli.training.run.commands import as_value

FEW_STEPS = 20  # a run with fewer optimizer steps gets a warning in its dry run
ADVISED_STEPS = 40
SMALL_BATCH = 8  # rows per step; advice never goes below it
RATE_FACTOR = 3  # the usual spacing of a learning rate sweep
HIGHEST_RATE = 10  # times the default; beyond it, a higher rate is no sound advice


class RunLength(NamedTuple):
    """The planned length of a run.

    Attributes:
        num_steps: Optimizer steps.
        longer: Overrides that give at least twice as many, and at least `ADVISED_STEPS`.
        in_place: The further overrides with which they extend the run; None if it keeps no checkpoint for that.
        elsewhere: Those that continue it in a new run directory, if the stage can.
    """

    num_steps: int
    longer: str
    in_place: tuple[str, ...] | None = None
    elsewhere: tuple[str, ...] = ()

    @property
    def advice(self) -> str:
        """Where and how to train a finished run for longer."""
        if self.in_place is None:
            return " ".join(["in a new run_dir:", *self.elsewhere, self.longer])
        return " ".join(["in the same run_dir:", *self.in_place, self.longer])


def _extending(config: TrainingStageConfig) -> tuple[str, ...]:
    return ("resume=auto",) if config.resume in ("redo", "never") else ()  # redo would train it again from the start


def length_in_iterations(config: RlConfig, requested: RlConfig) -> RunLength:
    """The length of an RL run. `requested` has the user's num_iterations, which limits train.epochs."""
    iterations = config.iterations
    steps = iterations.num_iterations * iterations.num_steps
    wanted = max(ADVISED_STEPS, 2 * steps)
    limit = requested.iterations.num_iterations
    wanted_count = math.ceil(wanted / iterations.num_steps)
    options = []
    if config.train.epochs is not None:
        options.append(f"train.epochs={config.train.epochs * math.ceil(wanted / steps):g}")
    if config.train.epochs is None or (not isinstance(limit, Unset) and limit < wanted_count):
        options.append(f"{config.stage}.num_iterations={wanted_count}")
    length = RunLength(steps, " ".join(options))
    if config.train.save_every or config.models.keeps_final_state:
        return length._replace(in_place=_extending(config))
    option = STAGES[config.stage].branch_option
    return length._replace(elsewhere=(shlex.quote(f"{option}={as_value(str(config.run_dir))}"),)) if option else length


def length_in_epochs(config: SupervisedConfig, num_rows: int, world_size: int) -> RunLength:
    """The length of a run on a fixed dataset with `num_rows` rows per epoch."""
    train = config.train
    steps = num_steps(num_rows, train.global_batch_size, train.epochs, train.max_steps)
    options = _more_steps(train, num_rows, world_size, max(ADVISED_STEPS, 2 * steps))
    is_extension = train.save_every and all(word.partition("=")[0] in length_options(type(config)) for word in options)
    return RunLength(steps, " ".join(options), _extending(config) if is_extension else None)


def few_steps(length: RunLength) -> None:
    """Warn of a run that is planned with too few optimizer steps."""
    if length.num_steps >= FEW_STEPS:
        return
    count = "1 optimizer step" if length.num_steps == 1 else f"{length.num_steps} optimizer steps"
    purpose = "For a new, longer run" if length.in_place is None else "To train longer"
    overrides = " ".join([*(length.in_place or ()), length.longer])
    notify(
        "few_steps", f"this run has only {count}, which is rarely enough to change a model. {purpose}, set: {overrides}"
    )


def _more_steps(train: TrainConfig, num_rows: int, world_size: int, wanted: int) -> list[str]:
    """Overrides that give at least `wanted` optimizer steps."""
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
        if not isinstance(train.micro_batch_tokens, int) and size % (train.micro_batch_size * world_size):
            options.append(f"train.micro_batch_size={math.gcd(size // world_size, train.micro_batch_size)}")
    return options


def stronger_run(config: TrainingStageConfig, length: RunLength, default_lr: float) -> str:
    """Advice for a run whose model hardly changed.

    Args:
        config: With the learning rate that was used.
        default_lr: The rate that the run would have had without `optim.lr`.
    """
    lr = config.optim.lr
    longer = f"for longer {length.advice}"
    higher = f"optim.lr={_short(max(RATE_FACTOR * lr, default_lr))}"
    higher += "".join(f" {key}={value:g}" for key, value in config.options_following_rate.items() if value)
    if length.num_steps < FEW_STEPS and RATE_FACTOR * lr <= default_lr:
        return f"Run it again in a new run_dir with: {higher} {length.longer}"
    if length.num_steps < FEW_STEPS or RATE_FACTOR * lr > HIGHEST_RATE * default_lr:
        return f"Train {longer}"
    return f"Run it again in a new run_dir with a higher learning rate ({higher}), or train {longer}"


def lower_rate(lr: float, option: str = "optim.lr") -> str:
    """The override for a run that went too far."""
    return f"{option}={_short(lr / RATE_FACTOR)}"


def _short(rate: float) -> str:
    """Two significant digits, as users type them: 6e-5, 1.5e-4."""
    digits, exponent = f"{rate:.1e}".split("e")
    return f"{digits.removesuffix('.0')}e{int(exponent)}"
