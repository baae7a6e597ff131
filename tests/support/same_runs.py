"""Compare the weights and the metrics of two runs."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file

from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.store.manifest import read_manifest


def timeless(metrics: dict[str, Any]) -> dict[str, Any]:
    """Without what depends on the clock."""
    return {k: v for k, v in metrics.items() if k != "seconds" and not k.startswith("perf/")}


def metrics(run_dir: Path) -> list[dict[str, Any]]:
    return list(map(timeless, read_metrics(run_dir)))


def changed(before: Path, after: Path) -> set[str]:
    """Names of the weights that differ between two runs."""
    a, b = (load_file(run_dir / "model" / "model.safetensors") for run_dir in (before, after))
    assert a.keys() == b.keys()
    return {name for name in a if not torch.equal(a[name], b[name])}


def assert_same(a: Path, b: Path) -> None:
    """Bitwise, and with the same history."""
    assert not changed(a, b)
    assert metrics(a) == metrics(b)
    assert timeless(read_manifest(a)["metrics"]) == timeless(read_manifest(b)["metrics"])
