"""The communication of sequence parallelism, by DeepSpeed's Ulysses (Jacobs et al., arXiv 2309.14509).

Around attention, an all-to-all trades all heads of 1/P of the columns for 1/P of the heads of all columns. The rest is
in models/layout/sequence_shard.py.

DeepSpeed's own registration with transformers is not used: it ignores packed documents and sliding windows, and applies
to every model in the process. Nor does the engine get an `mpu`, which multiplies the gradients of ZeRO-1 and 2 by P.

Shapes: B rows, t columns of a rank; H query heads, K key/value heads, D head width.
"""

from __future__ import annotations

from functools import cache
from types import SimpleNamespace
from typing import Any

import deepspeed as ds
import torch
import torch.distributed as dist
import torch.nn.functional as F
from deepspeed.runtime.sequence_parallel.ulysses_sp import UlyssesSPAttentionHF
from torch import Tensor

from rlhf_cli.distributed.engine import prepare_deepspeed
from rlhf_cli.distributed.ranks import Ranks
from rlhf_cli.models.layout.row_layout import Attend
from rlhf_cli.models.layout.sequence_shard import ExchangedHeads, exchanged_heads


def with_sequence_groups(ranks: Ranks, size: int) -> Ranks:
    """Divide the ranks into groups of `size` consecutive ones. All ranks call it."""
    assert ranks.world_size % size == 0, "checked before the launch"
    return ranks._replace(sequence=UlyssesGroup(size) if size > 1 else None)


@cache
def _subgroup(world: dist.ProcessGroup, size: int) -> dist.ProcessGroup:
    """One group for all runs of a process in the same world: a group keeps its threads, and gloo's poll while idle."""
    group: dist.ProcessGroup = dist.new_subgroups(size, world)[0]
    return group


class UlyssesGroup:
    """This rank's `SequenceGroup`."""

    def __init__(self, size: int):
        prepare_deepspeed()
        ds.init_distributed(dist.get_backend())
        self._group = _subgroup(dist.group.WORLD, size)
        self.size = size
        self._exchange = cache(self._new_exchange)  # its constructor reads from the disk
        self.rank = dist.get_rank(self._group)

    def sum(self, part: Tensor) -> Tensor:
        return _Sum.apply(part, self._group)

    def attend(self, attend: Attend, query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        """Queries (B, H, t, D), keys and values (B, K, t, D) -> (B, t, H, D)."""
        num_rows, num_heads, _, key_width = query.shape
        value_width = value.shape[-1]
        width = max(key_width, value_width)  # DeepSpeed takes one width for all
        heads = exchanged_heads(num_heads, key.shape[1], self.size)
        if heads.repeats > 1:
            key = key.repeat_interleave(heads.repeats, dim=1)
            value = value.repeat_interleave(heads.repeats, dim=1)

        def attend_locally(query: Tensor, key: Tensor, value: Tensor) -> Tensor:
            output = attend(query[..., :key_width], key[..., :key_width], value[..., :value_width])
            return _padded(output, output.shape[1], width)

        exchange = self._exchange(num_rows, heads, width)
        states = _padded(query, heads.queries, width), *(_padded(part, heads.keys, width) for part in (key, value))
        # It insists on gathering positions, which `attend` knows already.
        unused = torch.zeros(1, 1, dtype=torch.int64, device=query.device)
        output, _ = exchange(SimpleNamespace(training=True, attend=attend_locally), *states, None, position_ids=unused)
        return output.unflatten(2, (heads.queries, width))[:, :, :num_heads, :value_width]

    def _new_exchange(self, num_rows: int, heads: ExchangedHeads, width: int) -> Any:
        def call_module(module: Any, query: Tensor, key: Tensor, value: Tensor, *_: Any, **__: Any) -> Any:
            return module.attend(query, key, value), None

        return UlyssesSPAttentionHF(
            call_module, num_rows, heads.queries, width, heads.keys, 1, self._group, seq_length_is_variable=True
        )


def _padded(states: Tensor, size: int, width: int) -> Tensor:
    """Pad the second dimension to `size` and the last to `width`, with zeros."""
    missing = (0, width - states.shape[3], 0, 0, 0, size - states.shape[1])
    return F.pad(states, missing) if any(missing) else states


class _Sum(torch.autograd.Function):
    """An all-reduce for results that every rank uses alike, so that each already has their whole gradient."""

    @staticmethod
    def forward(ctx: Any, part: Tensor, group: Any) -> Tensor:
        total = part.clone(memory_format=torch.contiguous_format)
        dist.all_reduce(total, group=group)
        return total

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None]:
        return gradient, None
