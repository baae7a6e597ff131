"""The compiler and the headers with which kernels are built at run time.

`python -m rlhf_cli.node.compilers` fails with one line if this node cannot build C++ extensions.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Literal

from rlhf_cli.node.gpus import visible_gpus

Language = Literal["c", "c++"]

# The variable that names the compiler, and the programs that are tried without it. On a GPU, Triton builds its
# launchers in C; on a CPU, torch builds whole kernels in C++.
COMPILERS = {"c": ("CC", ("gcc", "clang")), "c++": ("CXX", ("g++",))}
PRINT_INCLUDE_DIR = "import sysconfig; print(sysconfig.get_path('include'))"
NO_HEADER = re.compile(r"error: '?Python\.h")  # in the words of gcc and of clang
TIMEOUT_SECONDS = 60


def missing_build_tools(language: Language, python: str = sys.executable) -> str | None:
    """Name what this node lacks to build an extension of a Python, with the packages. None if it lacks nothing."""
    variable, programs = COMPILERS[language]
    compiler = os.environ.get(variable) or next(filter(shutil.which, programs), programs[0])
    include_dir = _run([python, "-I", "-c", PRINT_INCLUDE_DIR]).stdout.strip()
    trial = _run([compiler, "-fsyntax-only", f"-I{include_dir}", "-x", language, "-"], "#include <Python.h>\n")
    if trial.returncode == 0:
        return None
    is_header_error = NO_HEADER.search(trial.stderr) is not None
    missing = []
    if not is_header_error:
        origin = f"{variable} is {compiler}" if os.environ.get(variable) else "package build-essential"
        missing.append(f"a working {language.upper()} compiler ({origin})")
    if is_header_error or not Path(include_dir, "Python.h").is_file():
        missing.append("Python.h (package python3-dev)")
    return " and ".join(missing)


def why_vllm_cannot_start(python: str) -> str | None:
    """Name the build tools that vLLM lacks. None on a node without GPUs, where it needs none or is only planned."""
    missing = missing_build_tools("c", python) if visible_gpus() else None
    return missing and f"vLLM compiles Triton kernels when it starts, and this node lacks {missing}"


def _run(command: list[str], text: str = "") -> subprocess.CompletedProcess[str]:
    """Run a program. One that is absent or hangs has failed without output."""
    with suppress(OSError, subprocess.TimeoutExpired):
        return subprocess.run(
            command,
            input=text,
            env=os.environ | {"LC_ALL": "C"},
            capture_output=True,
            text=True,
            errors="replace",
            timeout=TIMEOUT_SECONDS,
            check=False,
        )
    return subprocess.CompletedProcess(command, 1, "", "")


if __name__ == "__main__":
    lacking = missing_build_tools("c++")
    sys.exit(lacking and f"error: this node lacks {lacking}")
