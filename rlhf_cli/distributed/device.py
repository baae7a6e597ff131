"""Start a GPU in this process, or explain why the installed torch cannot use it.

Every process calls a function of this module before it uses a GPU. `torch.cuda.is_available()` is no such check: once
DeepSpeed is imported it only counts the devices, and it never knows whether the build has kernels for them.
"""

from __future__ import annotations

import os
import warnings
from collections.abc import Iterator
from contextlib import contextmanager

import torch

from rlhf_cli.common.notices import notify
from rlhf_cli.errors import RunFailed
from rlhf_cli.models.memory.errors import is_memory_error
from rlhf_cli.node.gpus import visible_gpus
from rlhf_cli.node.system import unusable_gpu_message

CPU = torch.device("cpu")
NO_JIT_VARIABLE = "TORCH_DISABLE_NATIVE_JIT"


def open_device(local_rank: int | None = None, takes_memory: bool = True) -> torch.device:
    """Return a GPU that works, or the CPU if none is visible.

    Args:
        local_rank: Selects the GPU, which becomes the current one. None = the current one.
        takes_memory: False tests only the driver, for a process that asks about a GPU on which a run may be training.

    Raises:
        RunFailed: There are GPUs that torch cannot use.
    """
    with _explaining_failure():
        if not (torch.cuda.is_available() or visible_gpus()):
            return CPU
        # Under Slurm's binding (--gpus-per-task=1) each process sees its own GPU alone, as device 0.
        index = None if local_rank is None else local_rank % max(1, torch.cuda.device_count())
        device = torch.device("cuda") if index is None else torch.device("cuda", index)
        if not takes_memory:
            torch.cuda.get_device_properties(device)
            return device
        if index is not None:
            torch.cuda.set_device(device)
    start_gpu(device)
    return device


def device_or_cpu(takes_memory: bool = True) -> torch.device:
    """As `open_device`, for work that a CPU can also do: GPUs that torch cannot use only cause a warning."""
    try:
        return open_device(takes_memory=takes_memory)
    except RunFailed as error:
        notify("installation", f"running on the CPU, because {error}")
        return CPU


def start_gpu(device: torch.device) -> None:
    """Run one kernel on a GPU, and choose among torch's kernels. Raises RunFailed if torch cannot use the GPU."""
    with _explaining_failure():
        torch.ones(1, device=device).cpu()
    _use_prebuilt_kernels()
    # torch prefers cuDNN's attention on Hopper, which builds a graph, tens of milliseconds, for every new key length.
    torch.backends.cuda.enable_cudnn_sdp(False)


@contextmanager
def _explaining_failure() -> Iterator[None]:
    with warnings.catch_warnings():
        # torch warns of an old driver or GPU, with a pip command that leaves the installed build in place.
        warnings.filterwarnings("ignore", category=UserWarning, module=r"torch\.cuda")
        try:
            yield
        except Exception as error:  # a build without CUDA raises AssertionError or AttributeError
            if is_memory_error(error):
                raise
            raise RunFailed(unusable_gpu_message(torch.__version__, torch.version.cuda, str(error))) from None


def _use_prebuilt_kernels() -> None:
    """Keep uncompiled code independent of a compiler, since every fallback ends there.

    torch 2.13 and newer give some plain operations to Triton, such as the outer product in RoPE. They read the variable
    when they are imported, so it only reaches child processes. TORCH_DISABLE_NATIVE_JIT=0 keeps those kernels.
    """
    if os.environ.setdefault(NO_JIT_VARIABLE, "1") == "1" and (
        native := getattr(torch.backends, "python_native", None)
    ):
        for language in native.available_dsls:
            getattr(native, language).disable()
