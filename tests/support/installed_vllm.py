"""The tests use the real vLLM only if RLHF_VLLM names its environment."""

import os

NO_VLLM = f"{os.devnull}/vllm"  # a directory that cannot exist
REAL_VLLM = os.environ.get("RLHF_VLLM", NO_VLLM) != NO_VLLM  # a wrong path fails, instead of selecting the stand-in


def hide_default_vllm():
    """Keep a vLLM in the user's cache from `generation.engine=auto`, in this process and those that it starts."""
    os.environ.setdefault("RLHF_VLLM", NO_VLLM)
