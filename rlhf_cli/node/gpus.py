"""Count the NVIDIA GPUs of this node without torch. A count does not show that they work."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from pathlib import Path


def visible_gpus() -> int:
    """GPUs that CUDA will show to a process started here."""
    chosen = os.environ.get("CUDA_VISIBLE_DEVICES")
    if chosen is not None and not chosen.strip():
        return 0
    installed = installed_gpus()
    return installed if chosen is None else count_visible(chosen, installed)


def gpu_names() -> list[str]:
    """The visible GPUs, as CUDA_VISIBLE_DEVICES names them."""
    count = visible_gpus()
    chosen = os.environ.get("CUDA_VISIBLE_DEVICES")
    if chosen is None:
        return [str(number) for number in range(count)]
    return [entry.strip() for entry in chosen.split(",")[:count]]


def count_visible(chosen: str, installed: int) -> int:
    """GPUs left by a CUDA_VISIBLE_DEVICES value. The first entry that names no device hides itself and all after it,
    as the CUDA programming guide says under "CUDA environment variables"; devices may be named by number or UUID."""
    count = 0
    for entry in map(str.strip, chosen.split(",")):
        if not (int(entry) < installed if entry.isdecimal() else entry.startswith(("GPU-", "MIG-"))):
            break
        count += 1
    return count


def installed_gpus(dev: Path = Path("/dev")) -> int:
    """NVIDIA GPUs that this process may open."""
    if shutil.which("nvidia-smi"):
        # A container can see the device files of GPUs that were not given to it; nvidia-smi lists only its own.
        listed = subprocess.run(["nvidia-smi", "-L"], capture_output=True, text=True, check=False)
        if listed.returncode == 0:
            return sum(1 for line in listed.stdout.splitlines() if line.startswith("GPU "))
    return sum(1 for path in dev.glob("nvidia*") if re.fullmatch(r"nvidia\d+", path.name))
