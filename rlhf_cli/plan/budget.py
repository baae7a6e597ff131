"""Choose the tokens per pass and the number of recomputed blocks, where their options are `auto`.

The choice depends on the config, the data and the total size of the GPUs, and never on their free memory, so a resumed
run repeats it. It changes speed and memory, and the result only by rounding and by the masks of dropout.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable
from typing import NamedTuple

from transformers import PreTrainedModel

from rlhf_cli.models.load import num_recomputed_blocks
from rlhf_cli.models.memory.block_sizes import active_parameters
from rlhf_cli.models.trainable import count_parameters, find_blocks

CHECKPOINTING = "model.gradient_checkpointing"
RECOMPUTATION_COST = 1 / 3  # a forward pass, relative to a forward and a backward pass
TOKEN_STEP = 64  # budgets are multiples of it above the longest row


class PassCost(NamedTuple):
    """The fixed costs of a forward and backward pass.

    Attributes:
        weights: Moving the weights and adding up their gradients takes as long as computing this many tokens.
        block: Launching a block's operations takes as long as one token takes through this many parameters.
    """

    weights: float
    block: float


# Estimates for an H100: ZeRO-3 copies for 75 ms per pass of an 8B model, whose tokens take 0.12 ms; 1.5 ms per block.
GPU_PASS = PassCost(640, 1e11)
CPU_PASS = PassCost(48, 2e7)


class Choice(NamedTuple):
    """The most tokens in a pass, and the fraction of the blocks that is recomputed."""

    tokens: int
    recomputed_fraction: float


def pass_tokens(shell: PreTrainedModel, on_cpu: bool) -> int:
    """The fixed cost of a pass, as the number of tokens that take as long on one rank."""
    cost = CPU_PASS if on_cpu else GPU_PASS
    # A mixture of experts moves all of its weights, and multiplies a token with a few.
    fixed = cost.weights * count_parameters(shell).total + cost.block * len(find_blocks(shell))
    return round(fixed / active_parameters(shell))


def fastest_choice(
    fits: Callable[[Choice], bool], tokens: range, fractions: list[float], step_tokens: float, fixed_tokens: int
) -> Choice:
    """Return the choice that fits and has the lowest estimated time, or else the one that needs the least memory.

    Args:
        tokens, fractions: The candidates, ascending.
        step_tokens: The mean tokens of a step on one rank.
        fixed_tokens: The result of `pass_tokens`.
    """
    choices = []
    for fraction in fractions:

        def is_too_many(count: int, fraction: float = fraction) -> bool:
            return not fits(Choice(count, fraction))

        if num_fitting := bisect_left(tokens, True, key=is_too_many):
            choices.append(Choice(tokens[num_fitting - 1], fraction))

    def time(choice: Choice) -> float:
        num_passes = max(1.0, step_tokens / choice.tokens)
        return step_tokens * (1 + RECOMPUTATION_COST * choice.recomputed_fraction) + num_passes * fixed_tokens

    return min(choices, key=time, default=Choice(tokens[0], fractions[-1]))


def block_fractions(num_blocks: int) -> list[float]:
    """The values of model.gradient_checkpointing from no block to all."""
    return [count / num_blocks for count in range(num_blocks + 1)]


def describe_recomputation(fraction: float, num_blocks: int) -> str:
    return f"{CHECKPOINTING} on {num_recomputed_blocks(fraction, num_blocks)} of {num_blocks} blocks"


def describe_choices(choices: list[str], gpu_bytes: int | None) -> str:
    """One line for all choices; empty if there are none."""
    device = "a CPU" if gpu_bytes is None else f"GPUs of {gpu_bytes / 2**30:.0f} GiB"
    return f"chosen for {device}: {', '.join(choices)}" if choices else ""
