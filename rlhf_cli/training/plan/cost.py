"""Estimate the time that a memory plan takes, in order to rank the plans that fit and to forecast a chain.

The rates are for a node of H100s. TOKEN, DECODE and CACHE_BYTE are within about 15% of runs of an 8B model
on one H200, allowing for its faster memory. The others are assumptions, and long rows trained faster than they predict.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from transformers import PretrainedConfig

from rlhf_cli.distributed.frozen import Placement
from rlhf_cli.models.architecture import hidden_size, vocab_size
from rlhf_cli.models.load import meta_model
from rlhf_cli.models.memory.block_sizes import active_parameters, attention_flops
from rlhf_cli.models.trainable import count_parameters, find_blocks
from rlhf_cli.options.schema import RlConfig
from rlhf_cli.options.schema.stages.base import TrainingStageConfig

# Seconds per parameter.
TOKEN = 1.5e-14  # a token's forward and backward pass: 0.12 ms for an 8B model
REDUCE = 640 * TOKEN  # summing gradients over the ranks: 75 ms for an 8B model
GATHER = REDUCE / 2  # gathering sharded weights once
COPY = 2e-10  # two bytes to or from CPU memory, at 10 GB/s
CPU_ADAM = 3e-9
DECODE = 1e-12  # one decoding step, which reads every weight
VLLM_DECODE = 0.77 * DECODE

BLOCK = 1.5e-3  # seconds to launch the operations of a block, forward and backward
CACHE_BYTE = 1 / 2.7e12  # seconds to read a byte of GPU memory
LATENCY = 1e-5  # seconds of a collective on a few bytes, over NVLink
SCHEDULING = 1e-5  # seconds per row of a step in vLLM's scheduler, of which the GPUs of an engine share one
FORWARD = 1 / 3  # of a forward and a backward pass
TILING = 1 / 4  # model.tiled_mlp repeats the forward pass of the MLPs
ATTENTION_FLOP = 1 / 300e12  # seconds, in a fused kernel
ATTENTION_BACKWARD = 2.5  # times the forward pass
# The bytes that sampling moves for each logit.
FUSED_SAMPLING = 24
PLAIN_SAMPLING = 204
VLLM_SAMPLING = 56
# Host seconds in an iteration of each 8B recipe on 8 ranks, measured on a 2 GHz Xeon with replayed responses.
HOST_PPO = 2.3  # 1,024 responses of 430 tokens
HOST_RAFT = 9.0  # 8,192 such responses
HOST_GRPO = 3.8  # 1,024 responses of 4,100 tokens
# On a CPU, REDUCE and BLOCK in units of TOKEN.
CPU_REDUCE = 48
CPU_BLOCK = 2e7


class ModelSize(NamedTuple):
    """A model's parameters and blocks. A mixture of experts moves all of its weights, but few are `active`."""

    total: int
    active: int
    num_blocks: int
    can_recompute: bool
    hidden_size: int
    vocab_size: int


def model_size(architecture: PretrainedConfig) -> ModelSize:
    shell = meta_model(architecture)
    total = count_parameters(shell).total
    return ModelSize(
        total,
        active_parameters(shell),
        len(find_blocks(shell)),
        shell.supports_gradient_checkpointing,
        hidden_size(architecture),
        vocab_size(architecture),
    )


def pass_tokens(size: ModelSize, on_cpu: bool) -> int:
    """Return the fixed cost of a pass, as the number of tokens that take as long on one rank."""
    if on_cpu:
        return round((CPU_REDUCE * size.total + CPU_BLOCK * size.num_blocks) / size.active)
    return round((REDUCE * size.total + BLOCK * size.num_blocks) / (TOKEN * size.active))


def step_seconds(
    size: ModelSize, num_trained: int, config: TrainingStageConfig, world_size: int, tokens: float, num_passes: float
) -> float:
    """Estimate an optimizer step in which each rank computes `tokens` and `num_trained` parameters are updated."""
    deepspeed = config.deepspeed
    repeated = FORWARD * config.model.recomputed_fraction + TILING * bool(config.model.tiled_mlp)
    skipped = FORWARD * (1 - num_trained / size.total)  # the gradients of frozen weights
    seconds = TOKEN * size.active * tokens * (1 + repeated - skipped)
    per_pass = BLOCK * size.num_blocks + REDUCE * num_trained
    if deepspeed.zero_stage == 3:  # its hooks take about as long as launching the operations
        per_pass += BLOCK * size.num_blocks + 2 * GATHER * size.total
    num_passes = max(1.0, num_passes)
    round_trips = 2 * COPY * num_passes
    offloading = 0.0
    if deepspeed.offloads("optimizer"):
        offloading += (round_trips + CPU_ADAM) * num_trained
    if deepspeed.offloads("param"):
        offloading += round_trips * size.total
    return seconds + num_passes * per_pass + offloading / world_size


def reading_seconds(size: ModelSize, placement: Placement, world_size: int, tokens: float, num_passes: float) -> float:
    """Estimate one use of a frozen model in which each rank computes `tokens`."""
    num_passes = max(1.0, num_passes)
    seconds = FORWARD * (TOKEN * size.active * tokens + BLOCK * size.num_blocks * num_passes)
    if placement != "keep":
        seconds += GATHER * size.total * num_passes
    num_copies = {"offload": 1, "stream": num_passes}.get(placement, 0)
    return seconds + num_copies * COPY * size.total / world_size


def attention_seconds(architecture: PretrainedConfig, length: float) -> float:
    """Estimate attention in the forward pass of a sequence, which `step_seconds` and `reading_seconds` omit."""
    return ATTENTION_FLOP * attention_flops(architecture, np.array([round(length)]))


def attention_passes(config: TrainingStageConfig) -> float:
    """Return the attention of training, in forward passes."""
    return 1 + config.model.recomputed_fraction + ATTENTION_BACKWARD


def sampling_seconds(size: ModelSize, config: RlConfig, num_tokens: float) -> float:
    """Estimate the sampling of so many tokens from their logits, without top-k or top-p."""
    builtin = FUSED_SAMPLING if config.fast_paths and config.model.compile is not False else PLAIN_SAMPLING
    num_bytes = VLLM_SAMPLING if config.generation.engine == "vllm" else builtin
    return CACHE_BYTE * num_bytes * size.vocab_size * num_tokens


def host_seconds(config: RlConfig, num_responses: float, length: float) -> float:
    """Estimate how long the GPUs wait for the host's work on the responses of all ranks, which have `length` tokens."""
    per_response = HOST_RAFT / 8192 if config.iterations.selects else HOST_PPO / 1024
    per_token = (HOST_GRPO - HOST_PPO) / 1024 / (4100 - 430)
    return num_responses * (per_response + per_token * (length - 430))


def generation_seconds(size: ModelSize, num_tokens: int, num_batches: float) -> float:
    """Estimate the decoding of responses of `num_tokens`, which takes as long for a small batch as for a large one."""
    return DECODE * size.total * num_tokens * max(1.0, num_batches)


def vllm_seconds(size: ModelSize, num_steps: int, num_gpus: int = 1) -> float:
    """Estimate so many decoding steps of a small batch, after new weights have been copied to CPU memory and back.

    Args:
        num_gpus: Those of one engine, each of which reads only its shard.
    """
    step = VLLM_DECODE * size.total / num_gpus + exchange_seconds(size, num_gpus, 0)
    return num_steps * step + COPY * size.total * (1 + 1 / num_gpus)


def vllm_step_seconds(size: ModelSize, num_gpus: int, rows: int, cache_bytes: int) -> float:
    """Estimate one decoding step of an engine, each of whose GPUs reads `cache_bytes` of the KV cache."""
    read = size.total * (1 - (1 - size.active / size.total) ** rows)  # without the experts that no row is routed to
    products = max(VLLM_DECODE * read, FORWARD * TOKEN * size.active * rows) / num_gpus
    return products + CACHE_BYTE * cache_bytes + SCHEDULING * rows + exchange_seconds(size, num_gpus, rows)


def exchange_seconds(size: ModelSize, num_gpus: int, rows: int) -> float:
    """Estimate the communication of a decoding step: two all-reduces per block, and an all-gather of the logits."""
    if num_gpus == 1:
        return 0.0
    num_sums = 2 * size.num_blocks
    per_row = REDUCE * num_sums * size.hidden_size + GATHER * size.vocab_size
    return LATENCY * (num_sums + 1) + per_row * rows * (num_gpus - 1) / num_gpus
