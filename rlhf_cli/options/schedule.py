"""The number of steps, and the learning rate by step: pure functions, so that resuming needs no scheduler state."""

from __future__ import annotations

import math

from rlhf_cli.options.schema import OptimConfig

LORA_FACTOR = 10


def steps_per_epoch(rows: int, global_batch_size: int) -> int:
    """The last, smaller batch counts too."""
    return math.ceil(rows / global_batch_size)


def num_steps(rows: int, global_batch_size: int, epochs: float, max_steps: int | None) -> int:
    """Optimizer steps of a run, at least one. rows: of one epoch. max_steps overrides epochs: the data repeats."""
    if max_steps is not None:
        return max_steps
    # rounded first: 0.1 x 30 is a little more than 3
    return max(1, math.ceil(round(epochs * steps_per_epoch(rows, global_batch_size), 6)))


def warmup_steps(optim: OptimConfig, total_steps: int) -> int:
    """Steps of linear warm-up: warmup_ratio of all steps, but at least min_warmup_steps (Llama 2: 3 %, at least 5)."""
    if optim.warmup_ratio == 0:
        return 0
    return min(total_steps, max(math.ceil(optim.warmup_ratio * total_steps), optim.min_warmup_steps))


def learning_rate(optim: OptimConfig, step: int, total_steps: int) -> float:
    """The rate of optimizer step `step` (0 is the first) out of `total_steps`.

    Warm-up reaches `lr` with its last step. inverse_sqrt is Noam's schedule (Vaswani et al. 1706.03762, eq. 3) with
    its peak set to `lr`.
    """
    warmup = warmup_steps(optim, total_steps)
    if step < warmup:
        return optim.lr * (step + 1) / warmup
    if optim.schedule == "constant":
        return optim.lr
    if optim.schedule == "inverse_sqrt":
        return optim.lr * math.sqrt(max(warmup, 1) / (step + 1))
    done = (step - warmup) / max(1, total_steps - warmup)
    if optim.schedule == "linear":
        share = 1 - done
    else:
        share = (1 + math.cos(math.pi * done)) / 2
    return optim.lr * (optim.last_ratio + (1 - optim.last_ratio) * share)


def rate_for_size(rate: float, at: int, hidden_size: int, lora: bool) -> float:
    """The learning rate for a policy of any size, from one that suits a hidden size of `at`.

    An update should move every model by about as much, and Adam's rate falls with 1/width for that (Yang et al.,
    arXiv 2203.03466). Adapters want ten times as much (Schulman et al., "LoRA Without Regret").
    """
    return rate * at / hidden_size * (LORA_FACTOR if lora else 1)
