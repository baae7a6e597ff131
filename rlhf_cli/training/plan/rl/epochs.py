"""The length of an RL run in passes over its prompts."""

from __future__ import annotations

import math

from rlhf_cli.options.schema import RlConfig
from rlhf_cli.options.schema.edits import with_values
from rlhf_cli.options.schema.options import Unset


def with_epochs[ConfigT: RlConfig](config: ConfigT, num_prompts: int) -> ConfigT:
    """Return the config with the iterations that train.epochs takes on this many prompts, up to those that are set."""
    limit = config.iterations.num_iterations
    count = int(limit)
    if config.train.epochs is not None:
        needed = round(config.train.epochs * num_prompts / config.iterations.num_prompts, 6)  # 0.1 * 30 exceeds 3
        count = max(1, math.ceil(needed))
        if not isinstance(limit, Unset):
            count = min(count, limit)
    return with_values(config, {f"{config.stage}.num_iterations": count})


def describe_epochs(config: RlConfig, num_prompts: int) -> str:
    """Say how many of the training prompts the run takes."""
    plan = config.iterations
    num_taken = plan.num_iterations * plan.num_prompts
    run = f"the run takes {plan.num_iterations:,} x {plan.num_prompts:,} prompts"
    if num_taken >= num_prompts:
        return f"{run}, which is {num_taken / num_prompts:,.1f} epochs of {num_prompts:,}"
    advice = f"train.epochs=1 {config.stage}.num_iterations=auto takes all"
    return f"{run}, which is {num_taken / num_prompts:.1%} of {num_prompts:,}; {advice}"
