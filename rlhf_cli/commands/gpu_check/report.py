"""The text of report.txt, which is meant to be attached to a bug report."""

from __future__ import annotations

import os
import platform
import re
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path

import torch

from rlhf_cli import __version__
from rlhf_cli.commands.gpu_check.runs import Result
from rlhf_cli.commands.gpu_check.sizes import GIB
from rlhf_cli.distributed import process
from rlhf_cli.errors import message
from rlhf_cli.options.schema.generation import VllmConfig
from rlhf_cli.runs.manifest import PACKAGES
from rlhf_cli.training.plan.predict import Device

OPTIONAL_PACKAGES = ("triton", "nvidia-nccl-cu12", "nvidia-nccl-cu13", "flash-attn", "bitsandbytes")
SECRET_NAME = re.compile("TOKEN|KEY|SECRET|PASSW|CREDENTIAL|AUTH", re.IGNORECASE)
MIN_SECRET_CHARS = 8  # shorter values, such as that of TOKENIZERS_PARALLELISM, would match ordinary text
TAIL_LINES = 40
# The distribution of the CPU build has another name.
VLLM_VERSION = "import importlib.metadata as m; print(m.version(m.packages_distributions()['vllm'][0]))"


def describe_node(device: Device, num_ranks: int, size_name: str, overrides: Sequence[str]) -> list[str]:
    """The report's first lines: hardware, versions and the user's overrides."""
    memory = "" if device.num_bytes is None else f" with {device.num_bytes / GIB:.1f} GiB"
    speeds = f"{device.flops / 1e12:,.2f} TFLOP/s, {device.bandwidth / 1e9:,.0f} GB/s"
    versions = {"rlhf-cli": __version__, "Python": platform.python_version()}
    for package in (*PACKAGES, *OPTIONAL_PACKAGES):
        with suppress(PackageNotFoundError):
            versions[package] = version(package)
    versions["vLLM"] = _first_line(str(VllmConfig().python_path), "-c", VLLM_VERSION)
    versions["CUDA"] = torch.version.cuda or "none"
    versions["driver"] = _first_line("nvidia-smi", "--query-gpu=driver_version", "--format=csv,noheader")
    return [
        f"{num_ranks} x {device.name}{memory} ({speeds}); model size {size_name}",
        platform.platform(),
        ", ".join(f"{name} {number}" for name, number in versions.items()),
        f"overrides: {' '.join(overrides) or 'none'}",
    ]


def describe_result(name: str, result: Result) -> list[str]:
    findings = [f"{finding.text}{'' if finding.passed else ' (FAILED)'}" for finding in result.findings]
    return ["", f"{name}: {'ok' if result.passed else 'FAILED'}", *(f"  {line}" for line in (*findings, *result.table))]


def log_tails(run_dir: Path) -> list[str]:
    """The end of the launcher's log and of the log of the rank that failed first, or else of rank 0."""
    failures = sorted(process.read_failures(run_dir), key=lambda failure: failure.time)
    killed = [ended.rank for ended in process.read_exits(run_dir) if ended.rank is not None]
    ranks = {*(failure.rank for failure in failures[:1]), *killed[:1]} or {0}
    lines = []
    for path in [*(process.rank_log(run_dir, rank) for rank in sorted(ranks)), process.launcher_log(run_dir)]:
        if path.is_file():
            tail = path.read_text(encoding="utf-8", errors="replace").splitlines()[-TAIL_LINES:]
            lines += ["", f"--- end of {path.relative_to(run_dir.parent)}", *tail]
    return lines


def redacted(lines: Sequence[str]) -> str:
    """The lines as one text, without credentials in URLs and the values of secret environment variables."""
    text = "\n".join(lines)
    secrets = [value for name, value in os.environ.items() if SECRET_NAME.search(name)]
    for secret in sorted(secrets, key=len, reverse=True):
        if len(secret) >= MIN_SECRET_CHARS:
            text = text.replace(secret, "***")
    return "".join(f"{message(line)}\n" for line in text.split("\n"))


def _first_line(*command: str) -> str:
    """The first line of a program's output; "none" if it is missing or fails."""
    try:
        output = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True).stdout
    except OSError, subprocess.SubprocessError:
        return "none"
    return output.strip().partition("\n")[0]
