"""Batch size, epochs and learning rate for a dataset's size, as pure functions.

Large datasets get the usual values: batches of 64, one epoch, and a low learning rate. On a small dataset these would
give a few steps that change nothing, so it gets smaller batches, more epochs and a higher rate.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from rlhf_cli.options.schedule import LORA_FACTOR, rate_for_size
from rlhf_cli.options.schema import Tuning

BATCH_SIZES = (64, 32, 16, 8)  # multiples of 8, so that the 8 ranks of a node all have rows
STEPS_PER_EPOCH = 100  # the batch shrinks until an epoch has this many steps
MIN_STEPS = 30  # epochs are added until the run has this many
MAX_MICRO_BATCH_SIZE = 8
# Rows trained on, over all epochs, up to which a run gets the high learning rate, and from which it gets the usual one.
SHORT_RUN = 200
LONG_RUN = 10_000
REFERENCE_WIDTH = 4096  # the hidden size of a 7B or 8B model
MIN_WIDTH = 800  # narrower models get the rates of this hidden size in short runs
# A rate and the hidden size that it suits, that of SmolLM2-135M (docs/topics/automatic.md).
# In inverse proportion to the width, as for critics and distillation, it becomes 8e-6 at 1B and 4e-6 at 7B.
RL_RATE = (3e-5, 576)
# Of PPO and GRPO at REFERENCE_WIDTH, as in DeepSeekMath (arXiv 2402.03300) and Tulu 2.5 (arXiv 2406.09279).
LARGE_POLICY_RATE = 1e-6
# Three times GRPO's. On distilgpt2, PPO gained more at this rate, while GRPO ended in reward hacking.
PPO_LORA_RATE = (5.4e-4, 768)
# At REFERENCE_WIDTH. Between OpenRLHF's 2e-6 for rejection sampling of Llama 3 8B and LMFlow's 2e-5 for LLaMA-7B.
RAFT_RATE = 5e-6
# Responses per iteration of PPO and GRPO for a large model. The first is that of DeepSeekMath 7B (arXiv 2402.03300) and
# of OpenRLHF's examples for Llama 3 8B and 70B. Each is a multiple of the default, on which the options are checked.
LARGE_ROLLOUT_SIZES = (1024, 512, 256)
LARGE_MODEL_BILLIONS = 6  # of parameters; a "7B" model may have 6.7


class Rates(NamedTuple):
    """The peak learning rates of a long run and of a short one."""

    long: float
    short: float


def batch_size_for(num_rows: int) -> int:
    """The largest usual batch size that leaves an epoch enough steps, or else the smallest."""
    return next((size for size in BATCH_SIZES if num_rows >= size * STEPS_PER_EPOCH), BATCH_SIZES[-1])


def epochs_for(tuning: Tuning, steps_per_epoch: int) -> int:
    return min(tuning.max_epochs, math.ceil(MIN_STEPS / steps_per_epoch))


def micro_batch_size_for(batch_size: int, world_size: int) -> int:
    """Rows per forward pass that divide a rank's part of a batch evenly into as few passes as the maximum allows."""
    per_rank = math.ceil(batch_size / world_size)
    return math.ceil(per_rank / math.ceil(per_rank / MAX_MICRO_BATCH_SIZE))


def rates_for(tuning: Tuning, hidden_size: int, lora: bool) -> Rates:
    """The range of learning rates for a pretrained model. A short run's rate falls with the model's width."""
    width = max(hidden_size, MIN_WIDTH)
    if tuning.scales_long_rate:
        long = rate_for_size(tuning.long_rate, REFERENCE_WIDTH, max(hidden_size, tuning.min_long_width), lora)
    else:
        long = tuning.long_rate * (LORA_FACTOR if lora else 1)
    short = rate_for_size(tuning.short_rate, REFERENCE_WIDTH, width, lora)
    return Rates(long, max(long, short))


def fraction_raised(rate: float, usual: float, raised: float) -> float:
    """Return how far a rate is from the usual one (0) to the raised one (1), on a logarithmic scale."""
    if rate >= raised:
        return 1.0
    return 0.0 if rate <= usual else math.log(rate / usual) / math.log(raised / usual)


def policy_rate(hidden_size: int, lora: bool) -> float:
    """Return the rate of PPO and GRPO: above RL_RATE's width, a power law to LARGE_POLICY_RATE."""
    rate, width = RL_RATE
    if hidden_size <= width:
        return rate_for_size(rate, width, hidden_size, lora)
    return _power_law(rate, width, LARGE_POLICY_RATE, hidden_size) * (LORA_FACTOR if lora else 1)


def ppo_lora_rate(hidden_size: int) -> float:
    """Return the rate of a LoRA policy with a critic, which is higher than `policy_rate` only for small models."""
    rate, width = PPO_LORA_RATE
    raised = _power_law(rate, width, LARGE_POLICY_RATE * LORA_FACTOR, max(hidden_size, width))
    usual = policy_rate(hidden_size, True)
    return max(raised, usual) if hidden_size < REFERENCE_WIDTH else usual


def _power_law(rate: float, width: int, large_rate: float, hidden_size: int) -> float:
    exponent = math.log(large_rate / rate) / math.log(REFERENCE_WIDTH / width)
    return rate * math.pow(hidden_size / width, exponent)


def learning_rate_for(rates: Rates, num_samples: float) -> float:
    """Interpolate between the rates on a log-log scale. num_samples: rows trained on, over all epochs."""
    if num_samples >= LONG_RUN:
        return rates.long
    rate = rates.long * (rates.short / rates.long) ** shortness(num_samples)
    return float(f"{rate:.1e}")  # exactly what is printed, so that it can be typed


def shortness(num_samples: float) -> float:
    """1 for a short run, 0 for a long one."""
    return min(1.0, max(0.0, math.log(LONG_RUN / num_samples) / math.log(LONG_RUN / SHORT_RUN)))
