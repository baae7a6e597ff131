"""Tiny random models and tokenizers for tests, and rows of tokens to compare."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from transformers import PretrainedConfig, PreTrainedModel, PreTrainedTokenizerFast
from transformers.models.auto.configuration_auto import CONFIG_MAPPING

from rlhf_cli.data.arrays import ComparisonRows
from rlhf_cli.models.load import make_config, new_model
from rlhf_cli.models.tokenizer import train_tokenizer
from rlhf_cli.options.schema import ArchConfig

PLAY = """First Citizen:
Before we proceed any further, hear me speak.

All:
Speak, speak.

First Citizen:
You are all resolved rather to die than to famish? Don't   stop!\tTell it: 12 crowns, ay.
"""
ARCHS = ["llama", "gpt2", "gpt_neox", "qwen3"]
# Whatever an architecture calls its sizes.
SIZES = {
    "vocab_size": 61, "hidden_size": 32, "num_hidden_layers": 2, "num_attention_heads": 4, "num_key_value_heads": 2,
    "head_dim": 8, "intermediate_size": 64, "max_position_embeddings": 128, "rotary_dim": 4, "num_experts": 4,
    "num_local_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 32,
    "shared_expert_intermediate_size": 32, "attention_types": [[["global", "local"], 1]], "ffn_dim": 64,
    "word_embed_proj_dim": 16, "logits_scaling": 4.0, "pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2,
}  # fmt: skip


def tiny_tokenizer(kind: str = "char", vocab_size: int = 300) -> PreTrainedTokenizerFast:
    return train_tokenizer(kind, [PLAY], vocab_size)  # type: ignore[arg-type]


def tiny_config(arch: str = "llama", tie: bool = False, layers: int = 2, dropout: float = 0.0) -> PretrainedConfig:
    kv = 2 if arch in ("llama", "qwen3") else None
    shape = ArchConfig(
        type=arch,  # type: ignore[arg-type]
        hidden_size=32,
        num_layers=layers,
        num_heads=4,
        num_kv_heads=kv,
        intermediate_size=48,
        tie_embeddings=tie,
        dropout=dropout,
    )
    return make_config(shape, tiny_tokenizer(), 64)


def small_config(kind: str, **more: Any) -> PretrainedConfig:
    """Of any architecture, with a window of 6 tokens if it has one."""
    made = CONFIG_MAPPING[kind]
    usual = made()
    known = vars(usual).keys() | made.attribute_map.keys()
    window = {"sliding_window": 6} if getattr(usual, "sliding_window", None) else {}
    return made(**{name: value for name, value in SIZES.items() if name in known} | window | more)


def tiny_model(arch: str = "llama", tie: bool = False, layers: int = 2, seed: int = 0) -> PreTrainedModel:
    """Random weights, biases and norms included (they start at 0 and 1, which would hide mistakes)."""
    model = new_model(tiny_config(arch, tie, layers), torch.float32, seed)
    return noisy(model, seed)


def noisy(model: PreTrainedModel, seed: int = 0, scale: float = 0.05) -> PreTrainedModel:
    generator = torch.Generator().manual_seed(seed)
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.add_(scale * torch.randn(parameter.shape, generator=generator))
    return model.eval()


def write_chat_model(folder: Path, tokenizer: PreTrainedTokenizerFast) -> None:
    """A tiny causal LM with this tokenizer as a Hugging Face directory."""
    config = tiny_config()
    config.vocab_size = len(tokenizer)
    config.pad_token_id, config.eos_token_id = tokenizer.pad_token_id, tokenizer.eos_token_id
    noisy(new_model(config, torch.float32, 0)).save_pretrained(folder)
    tokenizer.save_pretrained(folder)


def comparison_rows(groups: Sequence[Sequence[Sequence[int]]], **columns: Any) -> ComparisonRows:
    """Pairs and rankings of sequences, the best first. columns: those that are not as usual."""
    sequences, sizes = [ids for group in groups for ids in group], [len(group) for group in groups]
    count = len(groups)
    usual = {
        "input_ids": np.concatenate(sequences).astype(np.int32), "offsets": np.cumsum([0, *map(len, sequences)]),
        "groups": np.cumsum([0, *sizes]), "ranks": np.concatenate([np.arange(float(size)) for size in sizes]),
        "margins": np.zeros(count), "labels": np.full(count, -1), "row_numbers": np.arange(count),
        "sequence_digests": np.zeros(len(sequences), np.uint64), "sources": np.zeros(count, np.int32),
        "repeats": np.ones(count, np.int64), "lines": np.arange(count) + 1, "paths": ("a.jsonl",),
        "trained": np.zeros(sum(map(len, sequences)), np.bool_),
    }  # fmt: skip
    return ComparisonRows(**usual | columns)
