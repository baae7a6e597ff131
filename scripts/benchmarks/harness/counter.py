"""Count the operations that run on the simulated GPU, and estimate their time on an H100 by a roofline model."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn.attention.bias import CausalBias

from rlhf_cli.ops import compiler
from tests.support import simulated_gpu
from tests.support.simulated_gpu import tensors_in

# Assumed rates of an H100 SXM in bf16, per second. Attention has one for each pass, forward and backward.
PEAK_FLOPS = 989e12
PRODUCT_FLOPS = 680e12
FLASH_FLOPS = (330e12, 300e12)
MASKED_FLOPS = (150e12, 120e12)
MEMORY_BYTES = 2.7e12
LINK_BYTES = 360e9
LAUNCH_SECONDS = 2e-6

WITHOUT_TRAFFIC = {
    "empty", "empty_like", "empty_strided", "new_empty", "new_empty_strided", "detach", "_unsafe_view", "set_",
    "record_stream", "lift_fresh", "resize_", "is_same_size", "_local_scalar_dense",
}  # fmt: skip
ONLY_WRITING = {"zero_", "fill_", "zeros", "zeros_like", "new_zeros", "ones_like", "full", "new_full", "new_ones"}
SELECTING = {"embedding", "index", "index_select", "gather"}
SCATTERING = {"scatter_add_", "index_put_", "index_fill_", "index_add_"}


class StepCounter:
    """Sums in `totals` while it is on. Create it after `simulated_gpu.install_shapes`."""

    def __init__(self, world_size: int):
        self.world_size = world_size
        self.totals: Counter[str] = Counter()
        self.is_on = False
        run = simulated_gpu.Shapes.run

        def counted(mode: Any, function: Any, args: Any, kwargs: Any) -> Any:
            result = run(mode, function, args, kwargs)
            if self.is_on:
                self._count(function, args, kwargs, result)
            return result

        simulated_gpu.Shapes.run = counted
        torch.nn.functional.scaled_dot_product_attention = cuda_sdpa
        compiler.compile_function = self.fused

    @contextmanager
    def switched(self, is_on: bool) -> Iterator[None]:
        before = self.is_on
        self.is_on = is_on
        try:
            yield
        finally:
            self.is_on = before

    def fused(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """In place of torch.compile: the function reads its arguments and writes its results once."""
        kernel = simulated_gpu.as_one_kernel(function)

        def counted(*args: Any) -> Any:
            with self.switched(False):
                result = kernel(*args)
            self.move(size_of([*args, result]))
            return result

        return counted

    def move(self, num_bytes: int) -> None:
        if self.is_on:
            self.totals["elementwise_bytes"] += num_bytes
            self.totals["elementwise_seconds"] += max(num_bytes / MEMORY_BYTES, LAUNCH_SECONDS)

    def _count(self, function: Any, args: Any, kwargs: Any, result: Any) -> None:
        name = function._schema.name.split("::")[1]
        inputs = tensors_in([*args, *kwargs.values()])
        outputs = tensors_in([result])
        if function.namespace == "c10d":
            self._count_collective(name, args, inputs)
        elif function.is_view or name in WITHOUT_TRAFFIC or not any(map(simulated_gpu.on_gpu, inputs + outputs)):
            return
        elif name in ("mm", "bmm", "addmm", "addmm_", "baddbmm"):
            left, right = inputs[:2] if name in ("mm", "bmm") else inputs[1:3]
            seconds = 2 * left.numel() * right.shape[-1] / PRODUCT_FLOPS
            self.totals["product_seconds"] += max(seconds, size_of([inputs, outputs]) / MEMORY_BYTES)
        elif "scaled_dot_product" in name or "varlen_attn" in name:
            self._count_attention(name, args)
        elif name in ONLY_WRITING:
            self.move(size_of(outputs))
        elif name in SELECTING:
            self.move(2 * size_of(outputs))
        elif name in SCATTERING:
            self.move(2 * size_of(inputs[1:]))
        elif name == "copy_":
            self.move(size_of(inputs))
        elif name == "_fused_adamw_":  # reads weights, gradients and two moments, and writes three of them
            self.move(7 * size_of(args[0]))
        else:
            self.move(size_of([inputs, outputs]))

    def _count_collective(self, name: str, args: Any, inputs: list[Tensor]) -> None:
        """The bytes that this rank sends in a ring."""
        is_coalesced = "coalesced" in name and "allreduce" not in name
        whole = max(size_of([args[0]]), size_of([args[1]])) if is_coalesced else max(map(own_bytes, inputs), default=0)
        num_passes = 2 if "allreduce" in name else 1
        self.totals["link_bytes"] += num_passes * whole * (self.world_size - 1) / self.world_size

    def _count_attention(self, name: str, args: Any) -> None:
        is_backward = "backward" in name
        query, key = args[1:3] if is_backward else args[:2]
        if "varlen" in name:
            starts = args[6:8] if is_backward else args[3:5]
            num_queries, num_keys = (np.diff(part.tolist()) for part in starts)
            num_earlier = args[13 if is_backward else 9][0]
            pairs = causal_pairs(num_queries, num_keys, None if num_earlier < 0 else num_earlier + 1)
        elif "flash" in name:
            pairs = len(query) * causal_pairs(np.array([query.shape[2]]), np.array([key.shape[2]]), None)
        else:
            pairs = len(query) * query.shape[2] * key.shape[2]
        flops = 4 * query.shape[1] * query.shape[-1] * pairs * (2.5 if is_backward else 1)
        rates = MASKED_FLOPS if "efficient" in name else FLASH_FLOPS
        self.totals["attention_seconds"] += max(flops / rates[is_backward], LAUNCH_SECONDS)
        if is_backward:  # once for each layer, whatever is recomputed
            self.totals["attention_calls"] += 1
            self.totals["head_pairs"] += query.shape[1] * pairs


def causal_pairs(num_queries: np.ndarray, num_keys: np.ndarray, window: int | None) -> int:
    return sum(
        int(np.minimum(np.arange(keys - queries, keys) + 1, window or keys).sum())
        for queries, keys in zip(num_queries, num_keys, strict=True)
    )


def own_bytes(tensor: Tensor) -> int:
    """Without the repetitions of a broadcast."""
    sizes = [size for size, stride in zip(tensor.shape, tensor.stride(), strict=True) if stride]
    return int(np.prod(sizes)) * tensor.element_size()


def size_of(values: Any) -> int:
    return sum(map(own_bytes, tensors_in(values)))


def cuda_sdpa(query: Tensor, key: Tensor, value: Tensor, attn_mask: Any = None, **options: Any) -> Tensor:
    """torch's choice on CUDA: flash attention without a mask, and otherwise the memory-efficient kernel."""
    scale = options.get("scale")
    if attn_mask is None or isinstance(attn_mask, CausalBias):
        return torch.ops.aten._scaled_dot_product_flash_attention(query, key, value, 0.0, True, scale=scale)[0]
    bias = attn_mask.to(query.dtype).expand(*query.shape[:3], key.shape[2])
    return torch.ops.aten._scaled_dot_product_efficient_attention(query, key, value, bias, True, scale=scale)[0]
