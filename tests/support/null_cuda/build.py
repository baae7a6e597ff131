"""Compile `library/` against the CUDA 13 build of torch that this Python has."""

import re
import shutil
import subprocess
import sysconfig
from pathlib import Path

HERE = Path(__file__).parent
PACKAGES = Path(sysconfig.get_path("purelib"))
CUDA_NAME = re.compile(r"\b(?:cuda|cu|cublas|nccl|nvml|__cudaGet)[A-Z]\w+")
DEFINITION = re.compile(r"^(?:int|const char\*) (\w+)\(", re.MULTILINE)
RETURNS_HANDLE = re.compile("Create|Instantiate|ModuleLoad|GetFunction|CtxGetCurrent|CtxRetain|GetKernel")
LOOKED_UP = {"nvmlInit", "__cudaGetKernel"}  # by name, from Python or from other libraries
LEFT_TO_NCCL = {"ncclGetVersion", "ncclGetErrorString"}


def called_functions():
    """Return the names that torch and Triton link to or look up."""
    libraries = PACKAGES / "torch/lib"
    if not (libraries / "libtorch_cuda.so").is_file() or not (PACKAGES / "nvidia/cu13").is_dir():
        raise RuntimeError(f"{PACKAGES} has no CUDA 13 build of torch; scripts/test.sh --cuda installs one")
    linking = [libraries / f"lib{name}.so" for name in ("torch_cuda", "c10_cuda", "torch_python", "caffe2_nvrtc")]
    texts = [
        subprocess.check_output(["nm", "--dynamic", "--undefined-only", *linking], text=True),
        (libraries / "libc10_cuda.so").read_text("latin1"),
        (PACKAGES / "triton/backends/nvidia/driver.c").read_text(),
    ]
    return set(CUDA_NAME.findall(" ".join(texts))) | LOOKED_UP


def stubs(sources):
    """Return C++ code for the functions that `sources` do not define. They succeed, and do nothing."""
    defined = {name for source in sources for name in DEFINITION.findall(source.read_text())}
    lines = ["int null_cuda_handle(void**);"]
    for name in sorted(called_functions() - defined - LEFT_TO_NCCL):
        result = "null_cuda_handle(first)" if RETURNS_HANDLE.search(name) else "0"
        lines.append(f"int {name}(void** first) {{ return {result}; }}")
    return "\n".join(['extern "C" {', *lines, "}"])


def build(folder):
    """Write the libraries and nvidia-smi into an existing folder."""
    sources = sorted(HERE.glob("library/*.cpp"))
    (folder / "stubs.cpp").write_text(stubs(sources))
    # Triton has the headers of the compiler's runtime, which CUDA's own headers include.
    headers = ["-iquote", PACKAGES / "nvidia/cu13/include", "-I", PACKAGES / "triton/backends/nvidia/include"]
    options = ["-std=c++17", "-O2", "-shared", "-fPIC", "-Wl,-soname,libcuda.so.1", "-o", folder / "libcuda.so.1"]
    subprocess.run(["g++", *options, *headers, *sources, folder / "stubs.cpp"], check=True)
    (folder / "libnvidia-ml.so.1").symlink_to("libcuda.so.1")
    shutil.copy(HERE / "nvidia-smi", folder)
