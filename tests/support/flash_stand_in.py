"""A CPU stand-in for the CUDA kernel below torch's `varlen_attn`, written from that function's documentation."""

from contextlib import contextmanager
from itertools import pairwise
from unittest import mock

import torch

from rlhf_cli.models.layout import long_rows, varlen, varlen_sinks
from rlhf_cli.models.layout.kernel_checks import Heads, fast_kernels


def masked_scores(query, key, query_starts, key_starts, scale, window_size_left, window_size_right):
    """(H, N, M), -inf between different sequences. The last query of a sequence is aligned with its last key."""
    assert query_starts.dtype == key_starts.dtype == torch.int32
    assert window_size_right == 0
    is_seen = torch.zeros(len(query), len(key), dtype=torch.bool)
    for (a, b), (c, d) in zip(pairwise(query_starts.tolist()), pairwise(key_starts.tolist()), strict=True):
        offset = (d - c) - (b - a)
        block = torch.ones(b - a, d - c, dtype=torch.bool).tril(offset)
        is_seen[a:b, c:d] = block if window_size_left < 0 else block.triu(offset - window_size_left)
    scores = by_head(query, query) @ by_head(key, query).mT * scale
    return scores.masked_fill(~is_seen.to(query.device), -torch.inf)


def by_head(states, query):
    return states.float().repeat_interleave(query.shape[1] // states.shape[1], dim=1).transpose(0, 1)


def settings(query, options):
    return options.get("scale") or query.shape[-1] ** -0.5, options["window_size_left"], options["window_size_right"]


def forward(query, key, value, query_starts, key_starts, max_queries, max_keys, *_, **options):
    assert (max_queries, max_keys) == (query_starts.diff().max(), key_starts.diff().max())
    scores = masked_scores(query, key, query_starts, key_starts, *settings(query, options))
    output = (scores.softmax(-1) @ by_head(value, query)).transpose(0, 1).contiguous().to(query.dtype)
    return output, scores.logsumexp(-1), torch.zeros(2, dtype=torch.uint64), torch.zeros(()), torch.zeros(0)


def backward(gradient, query, key, value, output, log_sums, query_starts, key_starts, *_, **options):
    scale, *window = settings(query, options)
    weights = (masked_scores(query, key, query_starts, key_starts, scale, *window) - log_sums[..., None]).exp()
    of_weights = by_head(gradient, query) @ by_head(value, query).mT
    of_scores = (
        scale * weights * (of_weights - (by_head(gradient, query) * by_head(output, query)).sum(-1, keepdim=True))
    )

    def like(states, found):
        return found.unflatten(0, (states.shape[1], -1)).sum(1).transpose(0, 1).contiguous().to(states.dtype)

    return (
        like(query, of_scores @ by_head(key, query)),
        like(key, of_scores.mT @ by_head(query, query)),
        like(value, weights.mT @ by_head(gradient, query)),
    )


def register(forward=forward, backward=backward):
    """The kernels stay registered as long as the result lives."""
    library = torch.library.Library("aten", "IMPL")
    library.impl("_flash_attention_forward", forward, "CPU")
    library.impl("_flash_attention_backward", backward, "CPU")
    return library


def forget_checks():
    varlen._is_correct.cache_clear()
    varlen_sinks._is_correct.cache_clear()
    long_rows._is_correct.cache_clear()
    fast_kernels.are_allowed = True


@contextmanager
def varlen_on_cpu(forward=forward, backward=backward):
    """Inside, the layouts use `varlen_attn` on the CPU, in any precision. Yields the list of its forward calls."""
    calls = []

    def counted(query, key, value, *args, **options):
        calls.append(len(query))
        return forward(query, key, value, *args, **options)

    library = register(counted, backward)
    forget_checks()
    try:
        with mock.patch.object(Heads, "suit_flash", lambda heads: heads.key_width == heads.value_width):
            yield calls
    finally:
        library._destroy()
        forget_checks()
