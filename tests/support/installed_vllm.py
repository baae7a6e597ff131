"""The tests use the real vLLM only if RLHF_VLLM names its environment."""

import os

NO_VLLM = f"{os.devnull}/vllm"  # a directory that cannot exist
REAL_VLLM = os.environ.get("RLHF_VLLM", "") not in ("", NO_VLLM)  # a wrong path fails, instead of using the stand-in


def hide_default_vllm():
    """Keep a vLLM in the user's cache from `generation.engine=auto`, in this process and those that it starts."""
    if not REAL_VLLM:
        os.environ["RLHF_VLLM"] = NO_VLLM


def write_planned_python(path):
    """The Python of a vLLM that knows every model, for dry runs. It has no packages for `-c` to import."""
    path.write_text('#!/bin/sh\n[ "$2" != -c ]\n')
    path.chmod(0o755)
    return path
