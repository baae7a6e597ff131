"""Try the largest planned pass before training, so that a plan that does not fit fails at once and not hours later."""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch

from rlhf_cli.distributed import zero_state
from rlhf_cli.distributed.engine import Engine
from rlhf_cli.distributed.ranks import TRIAL, memory_phase
from rlhf_cli.models import architecture, router
from rlhf_cli.training.run.session import Run

# Of each shape. ZeRO-2 holds the summed gradients from a step's second pass on. ZeRO-3 prefetches and keeps weights
# from the third: one pass invalidates the trace of the start-up probes, and one records its own.
NUM_PASSES = 3


def try_largest_pass(engines: Sequence[Engine], size: tuple[float, int], run: Run, per_token: bool) -> None:
    """Take a step that changes nothing with each engine, if the run's plan asks for it. Must be called on all ranks.

    Where shorter passes recompute fewer blocks, it also has the largest of those that recompute the fewest.

    Args:
        size: The tokens of the pass in sequences of full length, and that length.
        per_token: A language model returns the log-probability of each token, instead of their sum.
    """
    if not run.tries_largest_pass:
        return
    device = run.ranks.device
    num_rows, length = size
    shape = _shape_of(num_rows, length)
    has_gpu = device.type == "cuda"
    run.announce(f"trying the largest pass, {shape[0]} x {shape[1]:,} tokens")
    with memory_phase(TRIAL), torch.random.fork_rng([device] if has_gpu else []):
        for engine in engines:
            zero_state.allocate_moments(engine)
        for engine in engines:
            shapes = [shape]
            if engine.recomputation is not None:
                shapes += [
                    _shape_of(limit.tokens / length, length) for limit in engine.recomputation.planned.limits[:1]
                ]
            for tried in shapes:
                for _ in range(NUM_PASSES):
                    engine.backward(0 * _summed_output(engine, tried, per_token))
            zero_state.step_without_update(engine)
    if has_gpu:
        torch.cuda.empty_cache()
        torch.cuda.reset_peak_memory_stats(device)


def _shape_of(num_rows: float, length: int) -> tuple[int, int]:
    return math.ceil(num_rows), round(num_rows * length) // math.ceil(num_rows)


def _summed_output(engine: Engine, shape: tuple[int, int], per_token: bool) -> torch.Tensor:
    device = engine.ranks.device
    num_sequences, length = shape
    # Special tokens, such as those of images, are at the ends of a vocabulary.
    tokens = torch.full(shape, architecture.vocab_size(engine.module) // 2, dtype=torch.int64, device=device)
    inputs = {"input_ids": tokens, "position_ids": torch.arange(length, device=device).repeat(num_sequences, 1)}
    output: torch.Tensor
    if architecture.head(engine.module) is None:
        output = engine.forward(**inputs, last=torch.full_like(tokens[:, 0], length - 1))
    elif per_token:
        output = engine.forward(**inputs, targets=tokens, logprobs=True).logprobs
    else:
        output = engine.forward(**inputs, targets=tokens)
    router.take_router_loss(engine.module)
    return output.float().sum()
