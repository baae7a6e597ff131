"""The environment in which a command finds null GPUs, or real ones."""

import os
from pathlib import Path
from typing import NamedTuple

GIB = 2**30
CUDA_OF_DRIVER = {"550.54.15": 12040, "580.65.06": 13000}
EVENTS_VARIABLE = "NULL_CUDA_EVENTS"
STARTUP = Path(__file__).parent / "startup"


class Node(NamedTuple):
    """A node with null GPUs.

    Attributes:
        folder: Where `build` has put the device.
        architecture: 80 or 90.
        allocatable_bytes: Allocations fail beyond this, although the GPU reports more free memory. None: `gpu_bytes`.
        cpu_bytes: The memory limit of each process, which includes its GPU's tensors.
        events: A file to which each process appends, once each, the names of its CUDA operations, "graph" if it replays
            one, and "compiled" if it launches a kernel of Inductor.
        nccl_failure: While this file exists, the next all-reduce in bf16 deletes it and runs out of memory.
        real_gpus: The ids of the GPUs that may replace the null ones.
    """

    folder: Path
    num_gpus: int = 1
    architecture: int = 90
    driver: str = "580.65.06"
    gpu_bytes: int = int(79.2 * GIB)
    allocatable_bytes: int | None = None
    cpu_bytes: int = 6 * GIB
    events: Path = Path(os.devnull)
    nccl_failure: Path | None = None
    real_gpus: tuple[str, ...] = ()

    @property
    def is_real(self):
        """Whether there are enough real GPUs, and the node has no trait that only the null device can be given."""
        usual = Node(self.folder, self.num_gpus, events=self.events, real_gpus=self.real_gpus)
        return self == usual and self.num_gpus <= len(self.real_gpus)

    def environment(self):
        """Return this process's variables, changed for the node."""
        if self.is_real:
            paths = os.pathsep.join(filter(None, [str(STARTUP), os.environ.get("PYTHONPATH")]))
            visible = ",".join(self.real_gpus[: self.num_gpus])
            return os.environ | {
                "CUDA_VISIBLE_DEVICES": visible,
                "PYTHONPATH": paths,
                EVENTS_VARIABLE: str(self.events),
            }
        variables = {name: value for name, value in os.environ.items() if name != "CUDA_VISIBLE_DEVICES"}
        searched_first = {
            "LD_PRELOAD": self.folder / "libcuda.so.1",
            "LD_LIBRARY_PATH": self.folder,
            "PATH": self.folder,
            "PYTHONPATH": STARTUP,
        }
        for name, path in searched_first.items():
            variables[name] = os.pathsep.join(filter(None, [str(path), variables.get(name)]))
        settings = {
            "NULL_CUDA_GPUS": self.num_gpus,
            "NULL_CUDA_ARCHITECTURE": self.architecture,
            "NULL_CUDA_DRIVER": self.driver,
            "NULL_CUDA_DRIVER_VERSION": CUDA_OF_DRIVER[self.driver],
            "NULL_CUDA_BYTES": self.gpu_bytes,
            "NULL_CUDA_ALLOCATABLE_BYTES": self.allocatable_bytes or self.gpu_bytes,
            "NULL_CUDA_CPU_BYTES": self.cpu_bytes,
            "NULL_CUDA_NCCL_FAILURE": self.nccl_failure or "",
            EVENTS_VARIABLE: self.events,
            # A real GPU must never load kernels that were tuned here.
            "TORCHINDUCTOR_CACHE_DIR": self.folder / "inductor",
            "TRITON_CACHE_DIR": self.folder / "triton",
        }
        return variables | {name: str(value) for name, value in settings.items()}
