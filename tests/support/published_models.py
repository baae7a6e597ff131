"""Configs with the shapes of published multimodal models, for dry runs."""

from transformers import Gemma4Config, Qwen3_5Config

QWEN3_5_4B = Qwen3_5Config(
    architectures=["Qwen3_5ForConditionalGeneration"],
    tie_word_embeddings=True,
    text_config={
        "hidden_size": 2560,
        "intermediate_size": 9216,
        "num_hidden_layers": 32,
        "num_attention_heads": 16,
        "num_key_value_heads": 4,
        "tie_word_embeddings": True,
    },
    vision_config={"depth": 24, "hidden_size": 1024, "intermediate_size": 4096, "out_hidden_size": 2560},
)
GEMMA4_E2B = Gemma4Config(
    architectures=["Gemma4ForConditionalGeneration"],
    text_config={
        "hidden_size": 1536,
        "intermediate_size": 6144,
        "num_hidden_layers": 35,
        "num_key_value_heads": 1,
        "num_kv_shared_layers": 20,
        "use_double_wide_mlp": True,
        "layer_types": (["sliding_attention"] * 4 + ["full_attention"]) * 7,
        "final_logit_softcapping": 30.0,
    },
    vision_config={},
    audio_config={},
)
