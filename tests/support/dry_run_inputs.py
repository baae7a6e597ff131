"""Models and adapters that hold only what a dry run reads: configs, tokenizers and tensor shapes."""

from __future__ import annotations

import json
from pathlib import Path

import torch
from safetensors.torch import save_file
from transformers import PretrainedConfig

from rlhf_cli.data.render.templates import TEMPLATES
from rlhf_cli.training.run.data.inputs import TokenizerBundle
from tests.support.tiny_models import tiny_tokenizer


def write_model(folder: Path, config: PretrainedConfig, head: str = "ForCausalLM") -> Path:
    """config.json and a tokenizer; of the weights a name without content, since a reward model is refused without them
    even where nothing loads them."""
    if config.get_text_config() is config:  # a multimodal model names its class itself
        config.architectures = [f"{type(config).__name__.removesuffix('Config')}{head}"]
    config.save_pretrained(folder)
    tiny_tokenizer().save_pretrained(folder)
    if head != "ForCausalLM":
        save_file({}, folder / "model.safetensors")
    return folder


BUNDLE = TokenizerBundle(tiny_tokenizer(), TEMPLATES["none"], 0)


def adapter_only(folder: Path, base: Path) -> Path:
    """A reward adapter of rank 16 on `base`, a LLaMA-7B; an estimate reads only its shapes."""
    folder.mkdir()
    settings = {
        "task_type": "SEQ_CLS", "peft_type": "LORA", "r": 16, "lora_alpha": 32, "base_model_name_or_path": str(base),
        "target_modules": ["q_proj", "k_proj", "v_proj", "o_proj", "gate_proj", "up_proj", "down_proj"],
    }  # fmt: skip
    (folder / "adapter_config.json").write_text(json.dumps(settings))
    shapes = {"score": (1, 4096)}
    sizes = {f"self_attn.{name}_proj": (4096, 4096) for name in "qkvo"}
    sizes |= {"mlp.gate_proj": (4096, 11008), "mlp.up_proj": (4096, 11008), "mlp.down_proj": (11008, 4096)}
    for layer in range(32):
        for name, (inputs, outputs) in sizes.items():
            shapes[f"model.layers.{layer}.{name}.lora_A"] = (16, inputs)
            shapes[f"model.layers.{layer}.{name}.lora_B"] = (outputs, 16)
    tensors = {
        f"base_model.model.{name}.weight": torch.zeros(shape, dtype=torch.uint8) for name, shape in shapes.items()
    }
    save_file(tensors, folder / "adapter_model.safetensors")
    return folder
