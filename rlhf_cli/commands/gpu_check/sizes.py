"""The models and workloads with which speed and memory are measured."""

from __future__ import annotations

from typing import Any, NamedTuple

GIB = 2**30


class Size(NamedTuple):
    """A model and its workload. `shape` holds the arguments of Qwen3Config; `responses` are per rank and iteration."""

    billions: float
    shape: dict[str, Any]
    prompt_length: int = 64
    response_length: int = 1024
    responses: int = 32


def _qwen3(hidden_size: int, layers: int, heads: int, intermediate_size: int, **more: Any) -> dict[str, Any]:
    shape = {"hidden_size": hidden_size, "num_hidden_layers": layers, "intermediate_size": intermediate_size}
    return shape | {"num_attention_heads": heads, "num_key_value_heads": 8, "head_dim": 128} | more


SIZES = {
    "tiny": Size(0.001, _qwen3(128, 2, 2, 256, num_key_value_heads=2, head_dim=64, vocab_size=8192), 4, 32, 8),
    "0.6b": Size(0.6, _qwen3(1024, 28, 16, 3072, tie_word_embeddings=True)),
    "1.7b": Size(1.7, _qwen3(2048, 28, 16, 6144, tie_word_embeddings=True)),
    "8b": Size(8.2, _qwen3(4096, 36, 32, 12288)),
}
QUICK_BILLIONS = 0.6  # the smallest model with a real vocabulary and grouped heads


def largest_size(gpu_bytes: int | None, num_ranks: int, is_quick: bool = False) -> str:
    """The largest model whose full-parameter GRPO with ZeRO-2 fits comfortably, and that suits --quick if given."""
    if gpu_bytes is None:
        return "tiny"
    needed = {name: size.billions * 1e9 * (4 + 20 / num_ranks) + 8 * GIB for name, size in SIZES.items()}
    names = [name for name, size in SIZES.items() if not is_quick or size.billions <= QUICK_BILLIONS]
    return max((name for name in names if needed[name] < gpu_bytes), key=needed.__getitem__, default="tiny")
