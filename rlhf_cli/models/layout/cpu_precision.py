"""Decide whether a CPU computes the attention of a bf16 model in fp32.

Without AMX, torch's bf16 kernel is the slower one: on an AMD EPYC (Zen 4), both passes over 4 rows of 110 tokens with 9
heads take 26 ms in bf16, and 13 ms in fp32 with the conversions.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import cache

import torch
from torch import Tensor

from rlhf_cli.models.internals.of_torch import cpu_has_amx


def prefers_fp32(states: Tensor, others: Iterable[object] = ()) -> bool:
    """Whether to widen queries like `states`. others: arguments such as a mask or bias, which would not be widened."""
    if states.dtype != torch.bfloat16 or states.device.type != "cpu" or not _is_x86_without_amx():
        return False
    return not any(isinstance(other, Tensor) and other.is_floating_point() for other in others)


@cache
def _is_x86_without_amx() -> bool:
    return torch.backends.cpu.get_cpu_capability().startswith("AVX") and not cpu_has_amx()
