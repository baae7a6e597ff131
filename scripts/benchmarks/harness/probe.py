"""What every compared process notes about itself. It also runs in TRL's environment."""

from __future__ import annotations

import json
import sys
import time
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any


@dataclass
class Probe:
    """Memory and times of one training process.

    imports_mib: most memory held once everything is imported; peak_mib: most memory held by the end of the last step,
    which on a GPU is that of the tensors there.
    times: wall-clock second at the end of each optimizer step; tokens: real tokens of each; samples: documents or pairs
    of each; losses: of each. metrics: of each, by the names in our metrics.jsonl. cpu_times: as times, in CPU seconds.
    reference_seconds: wall-clock time of a reference pass over all rows before training.
    """

    imports_mib: float = 0.0
    peak_mib: float = 0.0
    times: list[float] = field(default_factory=list)
    tokens: list[int] = field(default_factory=list)
    losses: list[float] = field(default_factory=list)
    samples: list[int] = field(default_factory=list)
    metrics: list[dict[str, float]] = field(default_factory=list)
    versions: dict[str, str] = field(default_factory=dict)
    cpu_times: list[float] = field(default_factory=list)
    reference_seconds: float = 0.0

    def step_ended(self) -> None:
        import torch

        if torch.cuda.is_available():
            torch.cuda.synchronize()
        self.times.append(time.time())
        self.cpu_times.append(time.process_time())
        self.peak_mib = torch.cuda.max_memory_allocated() / 2**20 if torch.cuda.is_available() else high_water_mib()

    def write(self, path: str) -> None:
        Path(path).write_text(json.dumps(asdict(self)), encoding="utf-8")


def high_water_mib() -> float:
    """Most resident memory this process ever had. Not ru_maxrss, which survives fork and exec."""
    return _status_mib("VmHWM:")


def private_mib() -> float:
    """Resident memory without the pages that files back, which the kernel can take back."""
    return _status_mib("RssAnon:")


def _status_mib(name: str) -> float:
    return int(Path("/proc/self/status").read_text(encoding="ascii").split(name)[1].split()[0]) / 1024


def job_from_argv() -> dict[str, Any]:
    """The one argument of a compared process: its settings as JSON."""
    return json.loads(sys.argv[1])
