"""Replace unset batch sizes, epochs and learning rates with numbers (`ops/defaults.py`), before training starts.

config.yaml keeps "auto". The numbers that affect the result are stored under `derived` in the manifest.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

from rlhf_cli.errors import ModelError
from rlhf_cli.ops import defaults
from rlhf_cli.ops.schedule import num_steps, steps_per_epoch
from rlhf_cli.run.lengths import with_values
from rlhf_cli.runtime.distributed import from_main
from rlhf_cli.schema import RlConfig, SupervisedConfig
from rlhf_cli.schema.options import AUTO, Unset
from rlhf_cli.store.manifest import read_manifest, update_manifest

BATCH = "train.global_batch_size"
EPOCHS = "train.epochs"
RATE = "optim.lr"

ConfigT = TypeVar("ConfigT", bound=SupervisedConfig | RlConfig)
SupervisedT = TypeVar("SupervisedT", bound=SupervisedConfig)


def resolve_options(
    config: SupervisedT, num_rows: int, hidden_size: int, world_size: int, report: Callable[[str], None] = print
) -> SupervisedT:
    """Return the config with the numbers that the run would use, without writing anything. Arguments: see `derive`."""
    stored: dict[str, float] = {}
    if config.run_dir and any((run_dir := Path(config.run_dir).expanduser()).glob("checkpoints/step_*")):
        with suppress(ModelError):  # the run would replace a corrupt manifest
            stored = read_manifest(run_dir).get("derived") or {}
    derived = derive(config, num_rows, hidden_size, world_size, stored)
    return _apply(config, derived, num_rows, hidden_size, world_size, report)


def resolve_run_options(
    config: SupervisedT, num_rows: int, hidden_size: int, world_size: int, run_dir: Path, report: Callable[[str], None]
) -> SupervisedT:
    """Like `resolve_options`, and stores the numbers in the manifest for a resumed run. All ranks must call it."""

    def choose() -> dict[str, float]:
        derived = derive(config, num_rows, hidden_size, world_size, read_manifest(run_dir).get("derived") or {})
        update_manifest(run_dir, derived=derived)
        return derived

    return _apply(config, from_main(choose), num_rows, hidden_size, world_size, report)


def derive(
    config: SupervisedConfig, num_rows: int, hidden_size: int, world_size: int, stored: Mapping[str, float]
) -> dict[str, float]:
    """Return a number for each unset option that affects the result.

    Args:
        num_rows: Rows in one epoch, with the repeats of a mixture. A ranking is one row, and so is a window of text.
        stored: The numbers that a resumed run started with, which it keeps.
    """
    train = config.train
    is_pretrained = config.model.init != "scratch"  # the rules are for fine-tuning
    derived: dict[str, float] = {}
    batch_size = train.global_batch_size
    if isinstance(batch_size, Unset):
        usual = defaults.batch_size_for(num_rows) if is_pretrained else int(batch_size)
        batch_size = derived[BATCH] = int(stored.get(BATCH, max(usual, int(train.micro_batch_size), world_size)))
    per_epoch = steps_per_epoch(num_rows, batch_size)
    epochs = train.epochs
    if isinstance(epochs, Unset) and train.max_steps is None:
        usual = defaults.epochs_for(config.tuning, per_epoch) if is_pretrained else int(epochs)
        epochs = derived[EPOCHS] = float(stored.get(EPOCHS, usual))
    passes = num_steps(num_rows, batch_size, epochs, train.max_steps) / per_epoch
    num_samples = num_rows * max(1.0, passes)  # a trial of a few steps gets the rate of a whole epoch
    if isinstance(config.optim.lr, Unset):
        rates = defaults.rates_for(config.tuning, hidden_size, config.lora.enabled)
        rate = defaults.learning_rate_for(rates, num_samples) if is_pretrained else rates.long
        derived[RATE] = stored.get(RATE, rate)
    shortness = defaults.shortness(num_samples) if RATE in derived and is_pretrained else 0.0
    for key, value in config.derive_options(shortness).items():
        derived[key] = stored.get(key, value)
    return derived


def _apply(
    config: SupervisedT,
    derived: Mapping[str, float],
    num_rows: int,
    hidden_size: int,
    world_size: int,
    report: Callable[[str], None],
) -> SupervisedT:
    """Return the config with plain numbers for all unset options, and report them."""
    for key, value in derived.items():
        config = with_values(config, {key: int(value) if key == BATCH else float(value)})
    config = with_values(config, {EPOCHS: float(config.train.epochs)})  # still unset if train.max_steps overrides it
    if config.optim.lr == 0:  # the rate for the model's size, whatever the data
        config = with_values(config, {RATE: defaults.rates_for(config.tuning, hidden_size, config.lora.enabled).long})
        report(f"optim.lr: {config.optim.lr:.1e}, chosen from the policy's hidden size")
    train = config.train
    follow_data = (BATCH, EPOCHS, RATE, *config.options_following_rate)
    if shown := {key: value for key, value in derived.items() if value and key in follow_data}:
        steps = num_steps(num_rows, train.global_batch_size, train.epochs, train.max_steps)
        options = " ".join(f"{key}={value:g}" for key, value in shown.items())
        report(f"chosen for {_counted(num_rows, 'training row')}: {options} ({_counted(steps, 'step')})")
    for line in config.describe_options(derived):
        report(line)
    if isinstance(train.micro_batch_size, Unset):
        return with_micro_batch(config, world_size)
    if train.micro_batch_tokens == AUTO:  # only an unset size leaves the choice to the memory plan
        config = with_values(config, {"train.micro_batch_tokens": None})
    rows_per_rank = math.ceil(train.global_batch_size / train.data_size(world_size))  # fewer with a derived batch
    return with_values(config, {"train.micro_batch_size": min(train.micro_batch_size, rows_per_rank)})


def with_micro_batch(config: ConfigT, world_size: int) -> ConfigT:
    """Return the config with a number for an unset train.micro_batch_size, from its batch and the number of ranks."""
    if not isinstance(config.train.micro_batch_size, Unset):
        return config
    # As without sequence parallelism, which would otherwise save no memory.
    size = defaults.micro_batch_size_for(config.batch.rows_per_step, world_size)
    return with_values(config, {"train.micro_batch_size": size})


def _counted(count: int, noun: str) -> str:
    return f"{count:,} {noun}" + ("" if count == 1 else "s")
