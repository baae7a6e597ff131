"""The optional GPU kernels of hybrid models, without which transformers uses slow PyTorch code."""

from __future__ import annotations

import shlex
import sys
from importlib.util import find_spec
from typing import Any, cast

import torch
from torch import nn

from rlhf_cli.common.notices import notify
from rlhf_cli.models.layout.recurrent import kernel_functions

# By import name; the extras `deltanet` and `mamba` of pyproject.toml have the same.
REQUIREMENTS = {
    "fla": "flash-linear-attention>=0.6",
    "mamba_ssm": "mamba-ssm>=2.3",
    "causal_conv1d": "causal-conv1d>=1.7",
}


def kernel_packages(model: nn.Module) -> list[str]:
    """The import names of the packages that speed up a model's recurrent and convolutional layers."""
    named = kernel_functions(model).values()
    return [package for package in REQUIREMENTS if package in named]


def warn_of_missing_kernels(model: nn.Module) -> None:
    """Say how to get the packages without which this model would run on GPUs."""
    packages = kernel_packages(model)
    missing = [package for package in packages if find_spec(package) is None]
    # transformers has imported them by now, and hides a failure. Without a GPU, a failure proves nothing.
    broken = sorted({*packages} - {*missing} - sys.modules.keys()) if torch.cuda.is_available() else []
    causes = [f"`import {package}` fails; install it again for this version of torch" for package in broken]
    if missing:
        command = ["pip", "install", "--no-build-isolation", *(REQUIREMENTS[package] for package in missing)]
        causes.append(f"to add them, run: {shlex.join(command)}")
    if causes:
        name = cast(Any, model).config.model_type
        problem = f"{name} lacks GPU kernels and uses a slow PyTorch fallback"
        notify("installation", "; ".join([problem, *causes]), subject=name)
