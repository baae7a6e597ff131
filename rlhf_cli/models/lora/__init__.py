"""Low-rank adapters: plan, add, load, save and merge them."""

from rlhf_cli.models.lora.adapter import (
    adapted_names,
    adapter_size,
    add_lora,
    frozen_snapshot,
    load_adapter,
    merged_copies,
    merged_copy_bytes,
    needs_embedding_copies,
    save_adapter,
    set_dropout,
    shared_copy,
    wrapped_copies,
)

__all__ = [
    "adapted_names",
    "adapter_size",
    "add_lora",
    "frozen_snapshot",
    "load_adapter",
    "merged_copies",
    "merged_copy_bytes",
    "needs_embedding_copies",
    "save_adapter",
    "set_dropout",
    "shared_copy",
    "wrapped_copies",
]
