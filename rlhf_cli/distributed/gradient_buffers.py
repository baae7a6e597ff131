"""Hold ZeRO-3's gradients only from a step's first backward pass to its end, as ZeRO-2 does.

DeepSpeed keeps their buffers for the whole run: 4.7 GiB per rank for an 8B model on 8 GPUs. Between steps, that memory
serves the KV cache, or the passes of another model.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor


class GradientBuffers:
    """The summed gradients and the buckets of a ZeRO-3 optimizer, which it releases at once.

    DeepSpeed's tensor objects stay. A released one has no elements, so nothing can read freed memory through it.
    """

    def __init__(self, zero: Any):
        sums: dict[torch.dtype, Tensor] = {} if zero.offload_optimizer else zero.grad_partitions_flat_buffers
        buckets = [bucket.buffer for bucket in zero.ipg_buckets.values() if bucket.buffer is not None]
        self._buffers = [(buffer, buffer.numel()) for buffer in (*sums.values(), *buckets)]
        views = zero._DeepSpeedZeroOptimizer_Stage3__param_id_to_grad_partition.values() if sums else ()
        self._views = [(view, sums[view.dtype], view.storage_offset(), view.numel()) for view in views]
        self.release()

    def allocate(self) -> None:
        """Allocate zeros: nothing ever writes to the padding of a shard, but it counts toward the norm."""
        for buffer, size in self._buffers:
            buffer.data = buffer.new_zeros(size)
        for view, buffer, offset, size in self._views:
            view.data = buffer.narrow(0, offset, size)

    def release(self) -> None:
        for tensor in [buffer for buffer, _ in self._buffers] + [view for view, *_ in self._views]:
            tensor.data = tensor.new_empty(0)
