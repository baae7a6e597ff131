"""Recompute only as many blocks as each training pass needs. The gradients do not depend on that number.

Under ZeRO-3, where a recomputed block gathers its weights again, all ranks follow the largest pass among them.
Otherwise they need not ask each other: those that split the same rows have the same pass.

ZeRO-3 prefetches from a trace of the modules in a forward and a backward pass, and after any deviation it needs another
pass without prefetching to record a new one. Each number of recomputed blocks therefore has a coordinator of its own,
which keeps its trace.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from deepspeed.runtime.zero.offload_config import OffloadDeviceEnum
from deepspeed.runtime.zero.partitioned_param_coordinator import PartitionedParameterCoordinator

from rlhf_cli.distributed.ranks import max_over_ranks
from rlhf_cli.models.architecture import plain_model
from rlhf_cli.models.layout.row_layout import LAYOUT
from rlhf_cli.models.recomputation import PlannedRecomputation, num_recomputed_blocks, recompute_first_blocks
from rlhf_cli.models.trainable import find_blocks


class Recomputation:
    """Sets the recomputed blocks of a model after `enable_gradient_checkpointing`.

    Args:
        inner: DeepSpeed's engine.
    """

    def __init__(self, inner: Any, planned: PlannedRecomputation):
        self.planned = planned
        self._blocks = find_blocks(plain_model(inner.module))
        self._sharding = inner.optimizer.parameter_offload if inner.zero_optimization_stage() == 3 else None
        self._coordinators: dict[int, PartitionedParameterCoordinator] = {}

    def prepare(self, inputs: Mapping[str, Any]) -> None:
        """Prepare a forward pass with gradients, whose backward pass comes before the next one. All ranks call it."""
        num_tokens = inputs["input_ids"].numel()
        if (layout := inputs.get(LAYOUT)) is not None:
            num_tokens += layout.extra_tokens
        if self._sharding is not None:
            num_tokens = max_over_ranks(num_tokens)
        count = num_recomputed_blocks(self.planned.fraction_for(num_tokens), len(self._blocks))
        recompute_first_blocks(self._blocks, count)
        if self._sharding is not None:
            if count not in self._coordinators:
                self._coordinators[count] = _new_coordinator(self._sharding)
            self._sharding.param_coordinator = self._coordinators[count]


def _new_coordinator(sharding: Any) -> PartitionedParameterCoordinator:
    """Return one with the settings, the stream and the running gathers of DeepSpeed's own."""
    return PartitionedParameterCoordinator(
        prefetch_bucket_sz=sharding._prefetch_bucket_sz,
        max_reuse_distance_in_numel=sharding._max_reuse_distance_in_numel,
        max_available_parameters_in_numel=sharding._max_available_parameters_in_numel,
        allgather_stream=sharding._DeepSpeedZeRoOffload__allgather_stream,
        inflight_param_registry=sharding._DeepSpeedZeRoOffload__inflight_param_registry,
        prefetch_nvme=sharding.offload_device == OffloadDeviceEnum.nvme,
        timers=sharding.timers,
        zero_quantized_weights=sharding.zero_quantized_weights,
        zero_quantized_nontrainable_weights=sharding.zero_quantized_nontrainable_weights,
        fast_sharding_for_leaf_module=sharding.fast_sharding_for_leaf_module,
        log_trace_cache_warnings=sharding.log_trace_cache_warnings,
    )
