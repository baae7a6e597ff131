"""Batch size, epochs and learning rate for a dataset's size, as pure functions.

Large datasets get the usual values: batches of 64, one epoch, and a low learning rate. On a small dataset these would
give a few steps that change nothing, so it gets smaller batches, more epochs and a higher rate.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from rlhf_cli.ops.schedule import LORA_FACTOR, rate_for_size

BATCH_SIZES = (64, 32, 16, 8)  # multiples of 8, so that the 8 ranks of a node all have rows
STEPS_PER_EPOCH = 100  # the batch shrinks until an epoch has this many steps
MIN_STEPS = 30  # epochs are added until the run has this many
MAX_EPOCHS = {"sft": 8, "dpo": 8, "rm": 4}  # reward models overfit soonest
MAX_MICRO_BATCH_SIZE = 8
# Rows trained on, over all epochs, up to which a run gets the high learning rate, and from which it gets the usual one.
SHORT_RUN = 200
LONG_RUN = 10_000
REFERENCE_WIDTH = 4096  # the hidden size of a 7B or 8B model
MIN_WIDTH = 800  # narrower models get the rates of this hidden size in short runs
SFT_RATE = 2e-5  # Llama 2, arXiv 2307.09288
DPO_RATE = 5e-7  # at the reference width (Tunstall et al., Zephyr, arXiv 2310.16944)
SHORT_DPO_RATE = 4e-6  # at the reference width; see scripts/benchmarks/small_data.py
SIMPO_BETA = 2.0  # arXiv 2405.14734, appendix B
# A rate and the hidden size that it suits, that of SmolLM2-135M (docs/ppo.md); it becomes 8e-6 at 1B and 4e-6 at 7B.
RL_RATE = (3e-5, 576)


class Rates(NamedTuple):
    """The peak learning rates of a long run and of a short one."""

    long: float
    short: float


def batch_size_for(num_rows: int) -> int:
    """The largest usual batch size that leaves an epoch enough steps, or else the smallest."""
    return next((size for size in BATCH_SIZES if num_rows >= size * STEPS_PER_EPOCH), BATCH_SIZES[-1])


def epochs_for(stage: str, steps_per_epoch: int) -> int:
    return min(MAX_EPOCHS[stage], math.ceil(MIN_STEPS / steps_per_epoch))


def micro_batch_size_for(batch_size: int, world_size: int) -> int:
    """Rows per forward pass that divide a rank's part of a batch evenly into as few passes as the maximum allows."""
    per_rank = math.ceil(batch_size / world_size)
    return math.ceil(per_rank / math.ceil(per_rank / MAX_MICRO_BATCH_SIZE))


def rates_for(stage: str, hidden_size: int, lora: bool) -> Rates:
    """The range of learning rates for a pretrained model. A short run's rate falls with the model's width."""
    width = max(hidden_size, MIN_WIDTH)
    if stage == "dpo":
        long = rate_for_size(DPO_RATE, REFERENCE_WIDTH, hidden_size, lora)
        short = rate_for_size(SHORT_DPO_RATE, REFERENCE_WIDTH, width, lora)
    else:
        long = SFT_RATE * (LORA_FACTOR if lora else 1)
        short = rate_for_size(SFT_RATE, REFERENCE_WIDTH, width, lora)
    return Rates(long, max(long, short))


def learning_rate_for(rates: Rates, num_samples: float) -> float:
    """Interpolate between the rates on a log-log scale. num_samples: rows trained on, over all epochs."""
    if num_samples >= LONG_RUN:
        return rates.long
    rate = rates.long * (rates.short / rates.long) ** _shortness(num_samples)
    return float(f"{rate:.1e}")  # exactly what is printed, so that it can be typed


def sft_coef_for(num_samples: float) -> float:
    """The weight of DPO's SFT loss that goes with `learning_rate_for`.

    At a short run's rate, the DPO loss alone drifts away from both responses, to text that does not end. The weight
    of 1 is that of Pang et al., arXiv 2404.19733.
    """
    return round(_shortness(num_samples), 1)


def _shortness(num_samples: float) -> float:
    """1 for a short run, 0 for a long one."""
    return min(1.0, max(0.0, math.log(LONG_RUN / num_samples) / math.log(LONG_RUN / SHORT_RUN)))
