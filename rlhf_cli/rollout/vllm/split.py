"""Over how many GPUs vLLM can split a model, and what each of them then caches. The rules are those of vLLM 0.32."""

from __future__ import annotations

from transformers import PretrainedConfig

from rlhf_cli.models import architecture
from rlhf_cli.models.memory import block_sizes
from rlhf_cli.models.memory.block_sizes import CachedLayer

SIZES = (2, 4, 8)  # others need not divide the vocabulary, which vLLM pads to a multiple of 64
ALIGNMENT = 8  # GPU kernels read a matrix in rows of 16 bytes
HEADS = ("num_attention_heads", "linear_num_key_heads", "linear_num_value_heads", "mamba_n_heads", "mamba_num_heads")
WIDTHS = (
    "intermediate_size",
    "intermediate_size_mlp",
    "moe_intermediate_size",
    "shared_expert_intermediate_size",
    "moe_shared_expert_intermediate_size",
    "shared_intermediate_size",
)
EXPERTS = ("num_experts", "num_local_experts", "n_routed_experts")
MAMBA_GROUPS = ("mamba_n_groups", "n_groups")
TOWER = ("num_heads", "num_attention_heads", "intermediate_size")
WITHOUT_KV_COPIES = ("gpt_oss",)  # other models copy their key-value heads if there are fewer than GPUs


def why_indivisible(config: PretrainedConfig, size: int) -> str | None:
    """Why vLLM cannot divide a model's heads among `size` GPUs; None if it can."""
    for name, count in _settings(config, HEADS):
        if count % size:
            return f"{size} does not divide the model's {name}, which is {count}"
    for layer in block_sizes.cached_layers(config):
        if layer.kv_heads % size and (size % layer.kv_heads or config.model_type in WITHOUT_KV_COPIES):
            return f"{size} does not divide the number of key-value heads, which is {layer.kv_heads}"
    return None


def usable_sizes(config: PretrainedConfig, ranks_per_node: int, has_images: bool) -> list[int]:
    """Return the values of generation.vllm.tensor_parallel that a plan may choose, ascending.

    It is stricter than `why_indivisible`, because vLLM pads only some widths, and in only some of its kernels.
    """
    counts = [ranks_per_node, *(count for _, count in _settings(config, MAMBA_GROUPS) if count > 1)]
    if has_images:
        counts += [getattr(config.vision_config, name, 0) for name in TOWER]

    def is_usable(size: int) -> bool:
        return (
            why_indivisible(config, size) is None
            and all(count % size == 0 for count in counts)
            and all(width % (ALIGNMENT * size) == 0 for _, width in _settings(config, WIDTHS))
            and all(count >= size for _, count in _settings(config, EXPERTS))
        )

    return [1, *filter(is_usable, SIZES)]


def layers_per_gpu(config: PretrainedConfig, size: int) -> list[CachedLayer]:
    """Return the part of each layer's KV cache that one of `size` GPUs holds."""
    text = architecture.text_config(config)
    layers = block_sizes.cached_layers(config)
    if latent := getattr(text, "kv_lora_rank", None):  # latent attention has one vector for all heads
        return [layer._replace(kv_heads=1, head_width=latent + text.qk_rope_head_dim) for layer in layers]
    return [layer._replace(kv_heads=max(1, layer.kv_heads // size)) for layer in layers]


def _settings(config: PretrainedConfig, names: tuple[str, ...]) -> list[tuple[str, int]]:
    """The positive numbers that the model's layers have under these names."""
    text = architecture.text_config(config)
    layers = text.per_layer_config if getattr(text, "is_heterogeneous", False) else [text]
    values = [(name, getattr(layer, name, None)) for layer in layers for name in names]
    return [(name, value) for name, value in values if isinstance(value, int) and value > 0]
