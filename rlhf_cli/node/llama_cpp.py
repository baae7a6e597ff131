"""Find llama.cpp's converter and programs on this node, for a GGUF export."""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

from rlhf_cli.errors import Problem
from rlhf_cli.options.schema import ExportTargetConfig

CONVERTER = "convert_hf_to_gguf.py"
QUANTIZER = "llama-quantize"
SERVER = "llama-server"
CLONE = "git clone --depth 1 https://github.com/ggml-org/llama.cpp"
INSTALL = "install llama.cpp (conda install -c conda-forge llama.cpp), or set export.llama_cpp_bin"
NEEDS_QUANTIZER = ("q4_k_m",)


def find_program(settings: ExportTargetConfig, name: str) -> str | None:
    """The path of one of llama.cpp's programs, if it is installed."""
    if settings.llama_cpp_bin is not None:
        return shutil.which(name, path=Path(settings.llama_cpp_bin).expanduser())
    return shutil.which(name, path=checkout(settings) / "build" / "bin") or shutil.which(name)


def missing_tools(settings: ExportTargetConfig) -> Iterator[Problem]:
    """Problems with the programs that a GGUF export needs."""
    if settings.llama_cpp is None:
        yield Problem("export.llama_cpp", f"is required for GGUF: run `{CLONE}`, then set export.llama_cpp=llama.cpp")
    elif not (checkout(settings) / CONVERTER).is_file():
        yield Problem("export.llama_cpp", f"{settings.llama_cpp} has no {CONVERTER}; get a checkout with `{CLONE}`")
    if shutil.which(interpreter(settings)) is None:
        yield Problem(
            "export.python", f"{settings.python} is not a program; name an interpreter such as env/bin/python"
        )
    if settings.llama_cpp_bin is not None and not Path(settings.llama_cpp_bin).expanduser().is_dir():
        yield Problem("export.llama_cpp_bin", f"{settings.llama_cpp_bin} is not a directory")
        return
    if settings.quantization in NEEDS_QUANTIZER and find_program(settings, QUANTIZER) is None:
        yield Problem("export.quantization", f"{settings.quantization} needs {QUANTIZER}; {INSTALL}")
    if settings.verify == "always" and find_program(settings, SERVER) is None:
        yield Problem("export.verify", f"always needs {SERVER}; {INSTALL}")


def checkout(settings: ExportTargetConfig) -> Path:
    return Path(settings.llama_cpp or "llama.cpp").expanduser()


def interpreter(settings: ExportTargetConfig) -> str:
    return os.path.expanduser(settings.python) if settings.python else sys.executable
