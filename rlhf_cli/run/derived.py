"""Replace unset batch sizes, epochs and learning rates with numbers (`ops/defaults.py`), before training starts.

config.yaml keeps "auto". The numbers that affect the result are stored under `derived` in the manifest.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, TypeVar

from rlhf_cli.artifacts import read_manifest, update_manifest
from rlhf_cli.data.batches import num_steps, steps_per_epoch
from rlhf_cli.errors import ModelError
from rlhf_cli.ops import defaults
from rlhf_cli.runtime.distributed import from_main
from rlhf_cli.schema import DpoConfig, RlConfig, SupervisedConfig
from rlhf_cli.schema.options import Unset

BATCH = "train.global_batch_size"
EPOCHS = "train.epochs"
RATE = "optim.lr"
SFT_COEF = "dpo.sft_coef"
BETA = "dpo.beta"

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
        usual = defaults.epochs_for(config.tuned_as, per_epoch) if is_pretrained else int(epochs)
        epochs = derived[EPOCHS] = float(stored.get(EPOCHS, usual))
    passes = num_steps(num_rows, batch_size, epochs, train.max_steps) / per_epoch
    num_samples = num_rows * max(1.0, passes)  # a trial of a few steps gets the rate of a whole epoch
    if isinstance(config.optim.lr, Unset):
        rates = defaults.rates_for(config.tuned_as, hidden_size, config.lora.enabled)
        rate = defaults.learning_rate_for(rates, num_samples) if is_pretrained else rates.long
        derived[RATE] = stored.get(RATE, rate)
    if isinstance(config, DpoConfig) and isinstance(config.dpo.sft_coef, Unset):
        needs_sft_loss = RATE in derived and is_pretrained and config.dpo.loss == "sigmoid"
        derived[SFT_COEF] = stored.get(SFT_COEF, defaults.sft_coef_for(num_samples) if needs_sft_loss else 0.0)
    if isinstance(config, DpoConfig) and isinstance(config.dpo.beta, Unset):
        derived[BETA] = stored.get(BETA, defaults.SIMPO_BETA if config.dpo.loss == "simpo" else float(config.dpo.beta))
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
    train = replace(
        config.train,
        global_batch_size=int(derived.get(BATCH, config.train.global_batch_size)),
        epochs=float(derived.get(EPOCHS, config.train.epochs)),
    )
    optim = replace(config.optim, lr=float(derived.get(RATE, config.optim.lr)))
    if optim.lr == 0:  # DPO's rate for the model's size, whatever the data
        optim.lr = defaults.rates_for(config.tuned_as, hidden_size, config.lora.enabled).long
        report(f"optim.lr: {optim.lr:.1e}, chosen from the policy's hidden size")
    if isinstance(config, DpoConfig):
        sft_coef = float(derived.get(SFT_COEF, config.dpo.sft_coef))
        beta = float(derived.get(BETA, config.dpo.beta))
        if beta != config.dpo.beta:
            report(f"dpo.beta: {beta:g}, the usual value for dpo.loss={config.dpo.loss}")
        config = replace(config, dpo=replace(config.dpo, sft_coef=sft_coef, beta=beta))
    if shown := {key: value for key, value in derived.items() if value and key != BETA}:
        steps = num_steps(num_rows, train.global_batch_size, train.epochs, train.max_steps)
        options = " ".join(f"{key}={value:g}" for key, value in shown.items())
        report(f"chosen for {_counted(num_rows, 'training row')}: {options} ({_counted(steps, 'step')})")
    return with_micro_batch(replace(config, train=train, optim=optim), world_size)


def with_micro_batch(config: ConfigT, world_size: int) -> ConfigT:
    """Return the config with a train.micro_batch_size that suits its batch size and the number of ranks."""
    batch_size = config.batch.rows_per_step
    size = config.train.micro_batch_size
    if isinstance(size, Unset):  # as without sequence parallelism, which would otherwise save no memory
        size = defaults.micro_batch_size_for(batch_size, world_size)
    elif isinstance(config, SupervisedConfig):  # a derived batch may have fewer rows for each rank
        size = min(size, math.ceil(batch_size / config.train.data_size(world_size)))
    train: Any = replace(config.train, micro_batch_size=size)
    return replace(config, train=train)


def _counted(count: int, noun: str) -> str:
    return f"{count:,} {noun}" + ("" if count == 1 else "s")
