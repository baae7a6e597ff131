"""Tiny random models of many families, saved with the class and tensor names of their published checkpoints."""

from __future__ import annotations

import copy
from pathlib import Path
from typing import Any, NamedTuple

import torch
import transformers
from transformers import CONFIG_MAPPING, PretrainedConfig

from rlhf_cli.models import architecture
from rlhf_cli.models.layout.sinks_and_caps import replace_eager_attention
from tests.support.tiny_models import SIZES, noisy, tiny_tokenizer

TEMPLATE = (
    "{% for message in messages %}{{ message.role[0] }}:{{ message.content }}{{ eos_token }}{% endfor %}"
    "{% if add_generation_prompt %}a:{% endif %}"
)
IMAGE, VIDEO, AUDIO, OPEN, CLOSE = range(56, 61)  # rows of the embeddings that the tokenizer does not use


class Family(NamedTuple):
    """settings: of the language model, in addition to SIZES; towers: the rest of a wrapper's config."""

    title: str
    kind: str
    architecture: str
    settings: dict[str, Any] = {}
    towers: dict[str, Any] | None = None


WINDOWS = {"sliding_window": 6, "layer_types": ["sliding_attention", "full_attention"]}
RECURRENT = {"layer_types": ["linear_attention", "full_attention"]}
DELTA_NET = RECURRENT | {
    "linear_key_head_dim": 8,
    "linear_value_head_dim": 8,
    "linear_num_key_heads": 2,
    "linear_num_value_heads": 4,
}
QWEN_ROPE = {"rope_type": "default", "rope_theta": 1e4, "partial_rotary_factor": 1.0, "mrope_section": [2, 1, 1]}
QWEN_TOWERS = {
    "vision_config": {"depth": 2, "hidden_size": 16, "intermediate_size": 16, "num_heads": 2, "out_hidden_size": 32},
    "image_token_id": IMAGE,
    "video_token_id": VIDEO,
    "vision_start_token_id": OPEN,
    "vision_end_token_id": CLOSE,
}
# As many blocks as the language model, so that mistaking the one for the other shows.
VISION = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2, "patch_size": 4}
GEMMA4 = WINDOWS | {
    "global_head_dim": 16,
    "final_logit_softcapping": 2.0,
    "vocab_size_per_layer_input": SIZES["vocab_size"],
    "hidden_size_per_layer_input": 8,
}
GEMMA4_TOWERS = {
    "vision_config": VISION | {"num_key_value_heads": 2, "head_dim": 8, "position_embedding_size": 16},
    "image_token_id": IMAGE,
    "video_token_id": VIDEO,
    "audio_token_id": AUDIO,
}
MAMBA = {"mamba_n_heads": 8, "mamba_d_head": 8, "mamba_d_state": 8, "mamba_chunk_size": 16}
SHARED_EXPERTS = {"n_routed_experts": 4, "n_group": 2, "topk_group": 1, "first_k_dense_replace": 1}
LATENT_ATTENTION = {"kv_lora_rank": 8, "q_lora_rank": 8, "qk_rope_head_dim": 8, "qk_nope_head_dim": 8, "v_head_dim": 8}
NEMOTRON_H = {
    "layers_block_type": ["linear_attention", "moe", "full_attention", "mlp"],
    "ssm_state_size": 8,
    "mamba_num_heads": 8,
    "mamba_head_dim": 8,
    "n_groups": 2,
    "chunk_size": 16,
    "moe_shared_expert_intermediate_size": 16,
}

FAMILIES = {
    "llama": Family("Llama, SmolLM2", "dense", "LlamaForCausalLM"),
    "qwen2": Family("Qwen2.5", "dense", "Qwen2ForCausalLM"),
    "qwen3": Family("Qwen3", "dense", "Qwen3ForCausalLM", {"tie_word_embeddings": True}),
    "mistral": Family("Mistral", "dense", "MistralForCausalLM", {"sliding_window": 6}),
    "gemma2": Family("Gemma 2", "dense", "Gemma2ForCausalLM", WINDOWS),
    "gemma3_text": Family("Gemma 3 270M, 1B", "dense", "Gemma3ForCausalLM", WINDOWS),
    "phi3": Family("Phi-3, Phi-4", "dense", "Phi3ForCausalLM", {"original_max_position_embeddings": 128}),
    "olmo3": Family("Olmo 3", "dense", "Olmo3ForCausalLM", WINDOWS),
    "smollm3": Family("SmolLM3", "dense", "SmolLM3ForCausalLM", {"no_rope_layers": [1, 0]}),
    "granite": Family("Granite 3", "dense", "GraniteForCausalLM"),
    "gpt2": Family("GPT-2", "dense", "GPT2LMHeadModel", {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0}),
    "gpt_neox": Family("Pythia", "dense", "GPTNeoXForCausalLM"),
    "opt": Family("OPT", "dense", "OPTForCausalLM", {"dropout": 0.0}),
    "qwen3_5": Family(
        "Qwen3.5",
        "multimodal",
        "Qwen3_5ForConditionalGeneration",
        DELTA_NET | {"rope_parameters": QWEN_ROPE},
        QWEN_TOWERS,
    ),
    "qwen3_5_moe": Family(
        "Qwen3.5 MoE",
        "multimodal",
        "Qwen3_5MoeForConditionalGeneration",
        DELTA_NET | {"rope_parameters": QWEN_ROPE},
        QWEN_TOWERS,
    ),
    "qwen3_vl": Family(
        "Qwen3-VL", "multimodal", "Qwen3VLForConditionalGeneration", {"rope_parameters": QWEN_ROPE}, QWEN_TOWERS
    ),
    "gemma3": Family(
        "Gemma 3 4B to 27B",
        "multimodal",
        "Gemma3ForConditionalGeneration",
        WINDOWS,
        {"vision_config": VISION | {"image_size": 16}, "mm_tokens_per_image": 4, "image_token_index": IMAGE},
    ),
    "gemma4": Family("Gemma 4", "multimodal", "Gemma4ForConditionalGeneration", GEMMA4, GEMMA4_TOWERS),
    "mistral3": Family(
        "Mistral Small 3, Ministral 3",
        "multimodal",
        "Mistral3ForConditionalGeneration",
        {"model_type": "ministral3", "tie_word_embeddings": True},
        {"vision_config": VISION | {"model_type": "pixtral", "head_dim": 8}, "image_token_index": IMAGE},
    ),
    "llama4": Family(
        "Llama 4",
        "multimodal",
        "Llama4ForConditionalGeneration",
        {"intermediate_size_mlp": 64, "no_rope_layers": [1, 0]},
        {"vision_config": VISION | {"image_size": 16, "vision_output_dim": 16}, "image_token_index": IMAGE},
    ),
    "qwen3_moe": Family("Qwen3 MoE", "MoE", "Qwen3MoeForCausalLM"),
    "mixtral": Family("Mixtral", "MoE", "MixtralForCausalLM"),
    "gpt_oss": Family("gpt-oss", "MoE", "GptOssForCausalLM", WINDOWS),
    "glm4_moe": Family("GLM-4.5", "MoE", "Glm4MoeForCausalLM", SHARED_EXPERTS),
    "deepseek_v3": Family(
        "DeepSeek-V3", "MoE", "DeepseekV3ForCausalLM", SHARED_EXPERTS | LATENT_ATTENTION | {"num_key_value_heads": 4}
    ),
    "qwen3_next": Family("Qwen3-Next", "hybrid", "Qwen3NextForCausalLM", DELTA_NET),
    "granitemoehybrid": Family(
        "Granite 4", "hybrid", "GraniteMoeHybridForCausalLM", RECURRENT | MAMBA | {"shared_intermediate_size": 32}
    ),
    "nemotron_h": Family("Nemotron-H, Nemotron 3", "hybrid", "NemotronHForCausalLM", NEMOTRON_H),
    "falcon_h1": Family("Falcon-H1", "hybrid", "FalconH1ForCausalLM", MAMBA | {"mamba_d_ssm": 64}),
    "lfm2": Family(
        "LFM2",
        "hybrid",
        "Lfm2ForCausalLM",
        {"layer_types": ["conv", "full_attention"], "block_auto_adjust_ff_dim": False},
    ),
}
NOT_PACKED = {"llama4"}
HYBRIDS = ["qwen3_5", "qwen3_5_moe", *(name for name, family in FAMILIES.items() if family.kind == "hybrid")]


def family_config(name: str, **changes: Any) -> PretrainedConfig:
    """changes: settings of the language model."""
    family = copy.deepcopy(FAMILIES[name])
    outer = CONFIG_MAPPING[name]
    inner = outer if family.towers is None else type(outer().get_text_config())
    known = vars(inner()).keys() | inner.attribute_map.keys()
    tokenizer = tiny_tokenizer()
    tokens = {"pad_token_id": tokenizer.pad_token_id, "eos_token_id": tokenizer.eos_token_id, "bos_token_id": None}
    settings = {key: value for key, value in SIZES.items() if key in known} | tokens | family.settings | changes
    if family.towers is None:
        return outer(**settings)
    is_tied = settings.get("tie_word_embeddings", getattr(inner(), "tie_word_embeddings", False))
    return outer(text_config=settings, tie_word_embeddings=is_tied, **family.towers)


def family_model(name: str, **changes: Any) -> Any:
    """The published class with random weights, norms and biases included."""
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        return noisy(getattr(transformers, FAMILIES[name].architecture)(family_config(name, **changes)), scale=0.1)


@torch.no_grad()
def with_long_memory(model: Any) -> Any:
    """Make recurrent states decay slowly. Random ones forget within a token, which would hide a wrong state."""
    for name, parameter in model.named_parameters():
        if name.endswith("A_log"):
            parameter.fill_(-3.0)
        elif name.endswith("dt_bias"):
            parameter.fill_(1.0)
    return model


def long_rope(limit: int) -> dict[str, Any]:
    """The settings of a Llama whose frequencies change for sequences of over `limit` tokens."""
    rope = {"rope_type": "longrope", "rope_theta": 1e4, "short_factor": [1.0] * 4, "long_factor": [4.0] * 4}
    return {"rope_parameters": rope | {"factor": 4.0, "original_max_position_embeddings": limit}}


def automatic_model(name: str, **changes: Any) -> Any:
    """`family_model` with the attention of model.attn_implementation=auto."""
    model = family_model(name, **changes)
    if architecture.caps_attention(model):
        model.set_attn_implementation("eager")
    replace_eager_attention(model)
    return model


def write_family(folder: Path, name: str, **changes: Any) -> Path:
    """Weights, config and a tokenizer of single characters with TEMPLATE."""
    family_model(name, **changes).save_pretrained(folder)
    tokenizer = tiny_tokenizer()
    tokenizer.chat_template = TEMPLATE
    tokenizer.save_pretrained(folder)
    if FAMILIES[name].towers is not None:
        (folder / "preprocessor_config.json").write_text('{"do_resize": false}')
    return folder
