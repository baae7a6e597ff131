"""What a run measures (memory, floating-point work) and logs (metrics.jsonl, trackers)."""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, TextIO

import torch

from rlhf_cli.common.files import read_rows, write_rows
from rlhf_cli.common.notices import notify
from rlhf_cli.common.presence import is_file
from rlhf_cli.options.schema import LoggingConfig
from rlhf_cli.reporting.trackers import open_trackers
from rlhf_cli.reporting.trackers.delivery import close_all
from rlhf_cli.store.upgrade import upgrade_metrics

PEAK_REPEATS = 3


def peak_memory_gb(device: torch.device) -> float:
    """The most memory that was allocated on this rank's GPU, or resident on CPU (with its imports). In GiB."""
    if device.type == "cuda":
        return torch.cuda.max_memory_allocated(device) / 2**30
    # Not getrusage: its maximum begins with that of the process which started this one.
    return _memory_gb("VmHWM")


def private_memory_gb() -> float:
    """What the kernel cannot take back now, in GiB: resident memory without the pages that files on the disk back."""
    return _memory_gb("RssAnon")


def flops_per_token(trainable: int, total: int) -> float:
    """Work of training on one token: 2 per parameter forward, 2 for the gradient of the activations, 2 for that of the
    trained parameters (Kaplan et al. 2001.08361, section 2.1). Attention adds `attention_flops`.

    trainable, total: parameters that are multiplied; input embeddings are not, unless they are the head as well.
    """
    return 4.0 * total + 2.0 * trainable


def measured_peak_flops(device: torch.device, dtype: torch.dtype) -> float:
    """FLOP/s of a large matrix product on this device in this precision, best of three."""
    synchronize = torch.cuda.synchronize if device.type == "cuda" else lambda device: None
    size = 8192 if device.type == "cuda" else 768
    # Random: a GPU multiplies constants faster, since few of its transistors switch. From a generator of its own: a
    # resumed run continues the global one.
    generator = torch.Generator(device).manual_seed(0)
    a = torch.randn(size, size, generator=generator, device=device, dtype=dtype)
    best = float("inf")
    for _ in range(4):  # the first one warms up
        synchronize(device)
        began = time.perf_counter()
        a @ a
        synchronize(device)
        best = min(best, time.perf_counter() - began)
    return 2.0 * size**3 / best


class PeakFlops:
    """The peak FLOP/s of one rank, for perf/mfu.

    A measurement on a busy device is too low. That shows when training beats it, and it is then repeated.
    """

    def __init__(self, measure: Callable[[], float]):
        self._measure = measure
        self._peak = measure()
        self._num_repeats = 0

    def utilization(self, flops_per_second: float) -> float:
        """The fraction of the peak that this rate is, at most 1."""
        if flops_per_second > self._peak and self._num_repeats < PEAK_REPEATS:
            self._num_repeats += 1
            self._peak = max(self._peak, self._measure())
        return min(flops_per_second / self._peak, 1.0)  # in this order, min passes nan on


def read_metrics(run_dir: Path) -> list[dict[str, Any]]:
    """The lines of metrics.jsonl, without those that are damaged: a run needs none of them to go on."""
    path = run_dir / "metrics.jsonl"
    lines, damaged = read_rows(path, lambda line: isinstance(line.get("step"), int)) if is_file(path) else ([], [])
    for number in damaged:
        notify("stale_file", f"{path}:{number} is corrupt and was skipped")
    return list(map(upgrade_metrics, lines))


def logged_without_evaluation(run_dir: Path, step: int) -> dict[str, Any]:
    """Return the training metrics of a step; {} if it was not logged."""
    lines = [line for line in read_metrics(run_dir) if line["step"] == step]
    return {name: value for line in lines for name, value in line.items() if not name.startswith("eval_")}


class MetricsLog:
    """Writes each logged step to metrics.jsonl and, as configured, to TensorBoard and the trackers. Rank 0 only.

    Opening it at `step` removes what a killed run has logged after that step, so each step is there once.
    """

    def __init__(self, run_dir: Path, logging: LoggingConfig, step: int, name: str, config: dict[str, Any]):
        kept = [line for line in read_metrics(run_dir) if line["step"] <= step]
        write_rows(run_dir / "metrics.jsonl", kept)
        self._file: TextIO = (run_dir / "metrics.jsonl").open("a", encoding="utf-8")
        self._tensorboard: Any = None
        if logging.tensorboard:
            from torch.utils.tensorboard import SummaryWriter

            self._tensorboard = SummaryWriter(str(run_dir / "tensorboard"), purge_step=step + 1)
        self._trackers = open_trackers(run_dir, logging, name, config)

    def write(self, line: dict[str, Any]) -> None:
        """line: `step` and its metrics; numbers also go to the trackers."""
        self._file.write(json.dumps(line) + "\n")
        self._file.flush()
        numbers = {k: v for k, v in line.items() if isinstance(v, int | float) and k != "step"}
        if self._tensorboard is not None:
            for key, value in numbers.items():
                self._tensorboard.add_scalar(key, value, line["step"])
        for tracker in self._trackers:
            tracker.put(line["step"], numbers)

    def text(self, name: str, markdown: str, step: int) -> None:
        """Log Markdown to TensorBoard. Pass prompts and responses through `tables.for_tensorboard` first."""
        if self._tensorboard is not None:
            self._tensorboard.add_text(name, markdown, step)

    def close(self, interrupted: bool = False) -> None:
        self._file.close()
        if self._tensorboard is not None:
            self._tensorboard.close()
        close_all(self._trackers, interrupted)


def _memory_gb(field: str) -> float:
    """A field of /proc/self/status, see proc(5)."""
    status = Path("/proc/self/status").read_text(encoding="ascii", errors="replace")
    return int(status.split(f"{field}:")[1].split()[0]) / 2**20  # from kB
