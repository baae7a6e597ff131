"""The operating system, the NVIDIA driver, and the CUDA builds that run on them.

`python -m rlhf_cli.node.system [BUILD]` prints pip's arguments for a CUDA build of torch, with the requirement last.
The default is the build for this node's GPUs; without any, it prints nothing.
"""

from __future__ import annotations

import re
import shlex
import shutil
import subprocess
import sys
from typing import NamedTuple

from rlhf_cli.common.messages import tell, tell_error
from rlhf_cli.common.notices import notify
from rlhf_cli.errors import EXIT_DONE, RlhfError

TORCH_INDEX = "https://download.pytorch.org/whl"
CUDA_TORCH = "2.16.0"
LAST_TORCH_OF_BUILD = {"cu126": "2.14.1", "cu129": "2.13.0"}  # discontinued builds
DEFAULT_BUILD = "cu132"
# The first driver of each major CUDA version. It runs the builds of all minor versions.
FIRST_DRIVER = {13: 580, 12: 525}
# Compute capabilities. CUDA 13 dropped everything before Turing; builds for CUDA 12.6 end before Blackwell.
TURING = 7.5
BLACKWELL = 10.0
NVIDIA_SMI_SECONDS = 60
# How torch and CUDA report a build that is too new for the driver, and one that was compiled for other GPUs.
OLD_DRIVER = re.compile(r"driver on your system is too old|driver version is insufficient")
NO_KERNELS = re.compile(r"no kernel image is available")


class Driver(NamedTuple):
    """An NVIDIA driver and its GPUs.

    Attributes:
        version: As nvidia-smi prints it, such as "550.127.05".
        cuda: The newest major CUDA version that it runs, or 0 if that is older than 12.
        capabilities: The compute capability of each GPU. Empty if nvidia-smi does not report them.
    """

    version: str
    cuda: int
    capabilities: tuple[float, ...]

    @property
    def has_gpu_before_turing(self) -> bool:
        return any(capability < TURING for capability in self.capabilities)


def require_linux() -> None:
    """Raise RlhfError on any other system. The launcher needs memfd_create, prctl and /proc."""
    if sys.platform != "linux":
        name = {"darwin": "macOS", "win32": "Windows"}.get(sys.platform, sys.platform)
        raise RlhfError(f"rlhf runs only on Linux, and this is {name}; use a Linux host, a container or WSL 2")


def detect_driver() -> Driver | None:
    """Return the NVIDIA driver, or None if there is no working one."""
    if not shutil.which("nvidia-smi"):
        return None
    summary = _nvidia_smi()
    versions = _nvidia_smi("--query-gpu=driver_version", "--format=csv,noheader")
    version = re.search(r"(?:^|Driver Version: *)(\d{3,}(?:\.\d+)+)", f"{versions}\n{summary}", re.MULTILINE)
    if version is None:
        notify("installation", "nvidia-smi reports no driver version, so this node is treated as having no GPU")
        return None
    major = int(version[1].partition(".")[0])
    cuda = max((cuda for cuda, first in FIRST_DRIVER.items() if major >= first), default=0)
    # With NVIDIA's forward compatibility package (cuda-compat), an older driver runs a newer CUDA.
    reported = re.search(r"CUDA (?:UMD )?Version: *(\d+)", summary)
    if reported and int(reported[1]) >= min(FIRST_DRIVER):
        cuda = max(cuda, int(reported[1]))
    listed = _nvidia_smi("--query-gpu=compute_cap", "--format=csv,noheader")
    capabilities = re.findall(r"^\d\d?\.\d$", listed, re.MULTILINE)
    return Driver(version[1], cuda, tuple(map(float, capabilities)))


def _nvidia_smi(*arguments: str) -> str:
    """Return the output of nvidia-smi, or "" if it fails."""
    try:
        done = subprocess.run(
            ["nvidia-smi", *arguments], capture_output=True, text=True, timeout=NVIDIA_SMI_SECONDS, check=True
        )
    except OSError, subprocess.SubprocessError:
        return ""
    return done.stdout


def too_old(driver: Driver) -> str:
    """Return the start of the message for a driver that runs none of the builds."""
    needed = f"{FIRST_DRIVER[12]} or newer for CUDA 12, or {FIRST_DRIVER[13]} or newer for CUDA 13"
    return f"NVIDIA driver {driver.version} is too old; upgrade it to {needed}"


def torch_build(driver: Driver | None) -> str | None:
    """Return the torch build that runs here, such as "cu126", or None for the default build (CUDA 13).

    Raises:
        RlhfError: No build runs on this driver.
    """
    if driver is None:
        return None
    if not driver.cuda:
        command = f"pip install torch --index-url {TORCH_INDEX}/cpu"
        raise RlhfError(f"{too_old(driver)}. To train on CPU, install torch first ({command}); it will be kept")
    if driver.has_gpu_before_turing:
        return "cu126"
    if driver.cuda >= 13:
        return None
    return "cu129" if max(driver.capabilities, default=0) >= BLACKWELL else "cu126"


def unusable_gpu_message(version: str, cuda: str | None, failure: str) -> str:
    """Explain why torch cannot use this node's GPUs, with the pip command if another build can.

    Args:
        version: Of the installed torch.
        cuda: The CUDA version of its build, such as "13.0"; None for a build without CUDA.
        failure: torch's error.
    """
    driver = detect_driver()
    problem = f"torch {version} ({f'CUDA {cuda}' if cuda else 'without CUDA'}) cannot use the GPUs of this node"
    on_cpu = "To use only the CPU, set an empty CUDA_VISIBLE_DEVICES="
    if driver and not driver.cuda:
        return f"{problem}: {too_old(driver)}. {on_cpu}"
    is_too_new = bool(OLD_DRIVER.search(failure) or (driver and cuda and int(cuda.partition(".")[0]) > driver.cuda))
    build = torch_build(driver) or ("cu126" if is_too_new else DEFAULT_BUILD)
    lacks_kernels = bool(NO_KERNELS.search(failure))
    if cuda and (build == f"cu{cuda.replace('.', '')}" or not (is_too_new or lacks_kernels)):
        advice = "pytorch.org lists the builds for other GPUs" if lacks_kernels else "Check the node with nvidia-smi"
        reason = failure.strip().partition("\n")[0].rstrip(".")
        return f"{problem}: {reason}. {advice}. {on_cpu}"
    if cuda and is_too_new:
        problem += f": NVIDIA driver {driver.version} is too old for it" if driver else ": the driver is too old for it"
    elif cuda:
        problem += ": it has no kernels for them"
    return f"{problem}. Install a torch build for this node:\n    {replace_torch_command(build)}\n{on_cpu}"


def torch_requirement(build: str) -> str:
    return f"torch=={LAST_TORCH_OF_BUILD.get(build, CUDA_TORCH)}"


def replace_torch_command(build: str) -> str:
    """Return the command that installs a build into this environment.

    Without the suffix, pip would keep any installed build of the same version.
    """
    requirement = f"{torch_requirement(build)}+{build}"
    return shlex.join([sys.executable, "-m", "pip", "install", requirement, "--index-url", f"{TORCH_INDEX}/{build}"])


def main(build: str | None = None) -> int:
    if build is None and (driver := detect_driver()):
        try:
            build = torch_build(driver) or DEFAULT_BUILD
        except RlhfError as error:
            return tell_error(error)
        if build != DEFAULT_BUILD:
            tell(f"NVIDIA driver {driver.version}: CUDA 13 does not run on this node, so torch's {build} build is used")
    if build:
        index = [] if build == DEFAULT_BUILD else ["--index-url", f"{TORCH_INDEX}/{build}"]
        print(*index, torch_requirement(build))
    return EXIT_DONE


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
