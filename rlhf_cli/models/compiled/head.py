"""The checks of the output head's fast paths and of sampling, on a narrow head with the model's vocabulary."""

from __future__ import annotations

import math
from functools import partial

import numpy as np
import torch
from torch import Tensor

from rlhf_cli.models.compiled.replacements import Check, Input
from rlhf_cli.ops.logprobs import PLAIN, HeadKernels, LogitTransform, chunk_rows, linear_cross_entropy, linear_logprobs
from rlhf_cli.ops.sampling import draw_tokens, log_partition, row_keys, token_hashes
from rlhf_cli.options.schema import SamplingConfig

WIDTH = 16
MAX_ROWS = {"cpu": 128, "cuda": 1024}  # of the first chunk, for which the kernels are tuned
LAST_ROWS = 3  # of a second chunk, whose gradient is added to the first one's
TRANSFORM = LogitTransform(scale=1.5, softcap=4.0, temperature=0.7, suppressed=(0,))


def has_wide_products(dtype: torch.dtype, device: torch.device) -> bool:
    """Whether matrix products of this dtype can return fp32, which only CUDA offers."""
    return device.type == "cuda" and dtype.itemsize < 4


def head_checks(kernels: HeadKernels, vocab_size: int, dtype: torch.dtype, device: torch.device) -> list[Check]:
    """Compare the loss, log-probabilities and entropies with those of the plain path."""
    rows = min(chunk_rows(vocab_size, device.type == "cpu"), MAX_ROWS[device.type])
    inputs = (Input((rows + LAST_ROWS, WIDTH), dtype), Input((vocab_size, WIDTH), dtype))

    def outputs(hidden: Tensor, weight: Tensor, kernels: HeadKernels, is_loss: bool) -> list[Tensor]:
        hidden = hidden / math.sqrt(WIDTH)  # logits of unit variance
        targets = torch.arange(len(hidden), device=device) * 7919 % (vocab_size - 1) + 1
        # The tolerance of low precision would hide errors behind the large part that all rows have in common.
        common = math.log(vocab_size) if dtype.itemsize < 4 else 0.0
        if is_loss:
            return [linear_cross_entropy(hidden, weight, None, targets, rows, kernels=kernels) / len(hidden) - common]
        logprobs, entropy = linear_logprobs(
            hidden, weight, None, targets, rows, TRANSFORM, entropy_gradient=True, kernels=kernels
        )
        return [logprobs + common, entropy - common]

    return [
        Check(
            (kernels, is_loss),
            inputs,
            partial(outputs, kernels=PLAIN, is_loss=is_loss),
            partial(outputs, kernels=kernels, is_loss=is_loss),
        )
        for is_loss in (True, False)
    ]


def sampling_check(vocab_size: int, device: torch.device) -> Check:
    """Compare the sampled tokens and the softmax's denominators with those of the plain code."""
    rows = min(chunk_rows(vocab_size, device.type == "cpu"), MAX_ROWS[device.type]) // 2  # noise takes memory too
    inputs = tuple(Input((size, WIDTH), torch.float32, has_gradient=False) for size in (rows, vocab_size))
    keys = torch.from_numpy(row_keys(0, np.arange(rows), np.arange(rows))).to(device)

    @torch.no_grad()
    def outputs(hidden: Tensor, weight: Tensor, compiled: bool) -> list[Tensor]:
        logits = hidden / math.sqrt(WIDTH) @ weight.T
        logits[::2, ::2] = -torch.inf  # as after a filter
        hashes = token_hashes(vocab_size, device)
        settings = (SamplingConfig(temperature=1.0, top_p=top_p) for top_p in (1.0, 0.9))
        tokens = torch.cat([draw_tokens(logits, keys, hashes, sampling, compiled) for sampling in settings])
        # Unlike its number, a token's weights are far from those of the next token.
        return [weight[tokens], log_partition(logits, 1.0, compiled)]

    return Check("sampling", inputs, partial(outputs, compiled=False), partial(outputs, compiled=True))
