"""Choose over how many GPUs each vLLM is split.

A split frees memory for the KV cache, and each GPU reads fewer weights per step. But every block then communicates.
"""

from __future__ import annotations

import math
import socket
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

import torch

from rlhf_cli.distributed.ranks import gather_objects
from rlhf_cli.options.schema import LaunchConfig, WritingConfig
from rlhf_cli.rollout.vllm.memory import GPU_ROWS, VllmNeeds
from rlhf_cli.training.plan import cost

# How many times as fast vLLM must generate to be split over more GPUs than it needs. The estimate assumes NVLink, and
# has not been measured.
MIN_SPLIT_GAIN = 1.25


class VllmWork(NamedTuple):
    """What each rank asks of vLLM between two loads of the weights.

    Attributes:
        num_in_flight: The most responses that can run at a time.
        length: The tokens of the longest prompt with its response.
    """

    size: cost.ModelSize
    sampling: WritingConfig
    num_responses: int
    num_in_flight: int
    length: int

    def rows(self, needs: VllmNeeds, free: int, total: int) -> int:
        """Return the full-length responses that an engine runs at a time; see `VllmNeeds.share` for the arguments."""
        limit = GPU_ROWS if self.sampling.batch_size == "auto" else self.sampling.batch_size
        cached = needs.num_sequences(round(needs.share(free, total) * total))
        return max(1, min(cached, needs.settings.tensor_parallel * min(limit, self.num_in_flight)))

    def seconds(self, needs: VllmNeeds, free: int, total: int) -> float:
        """Estimate the transfer of the weights, and the decoding of responses of full length."""
        num_gpus = needs.settings.tensor_parallel
        num_tokens = self.sampling.max_new_tokens
        rows = self.rows(needs, free, total)
        cache_bytes = rows * needs.cache_bytes(max(self.length - num_tokens // 2, self.length // 2))
        num_steps = num_tokens * self.num_responses * num_gpus / rows
        step = cost.vllm_step_seconds(self.size, num_gpus, rows, cache_bytes)
        return num_steps * step + cost.vllm_seconds(self.size, 0, num_gpus)

    def fastest(self, splits: Sequence[VllmNeeds], free: int, total: int) -> VllmNeeds:
        """Return the first of these ascending splits that is about as fast as any; the last if none fits.

        It is the smallest one that fits, or at least MIN_SPLIT_GAIN times as fast as that.
        """
        times = {needs: self.seconds(needs, free, total) for needs in splits if needs.problem(free, total) is None}
        if not times:
            return splits[-1]
        smallest, *larger = times
        candidates = [smallest, *(needs for needs in larger if MIN_SPLIT_GAIN * times[needs] <= times[smallest])]
        limit = MIN_SPLIT_GAIN * min(times.values())
        return next(needs for needs in candidates if times[needs] <= limit)


def count_node_ranks() -> int:
    """Return the largest group that divides the ranks of every node. Must be called on all ranks."""
    return math.gcd(*Counter(gather_objects(socket.gethostname())).values())


def planned_node_ranks(launch: LaunchConfig, world_size: int) -> int:
    """As `count_node_ranks`, for a job that has not started."""
    return math.gcd(world_size, torch.cuda.device_count() if launch.num_processes == "auto" else launch.num_processes)
