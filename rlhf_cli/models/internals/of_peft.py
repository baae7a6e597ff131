"""PEFT's private names."""

from __future__ import annotations

from peft import LoraConfig
from peft.tuners.tuners_utils import _check_lora_target_modules_mamba
from peft.utils.other import _get_module_names_tied_with_embedding
from torch import nn


def is_forbidden_target(model: nn.Module, leaf_name: str) -> bool:
    """Whether PEFT rejects LoRA on the layers of this name, as on those that Mamba's kernels read directly."""
    try:
        _check_lora_target_modules_mamba(LoraConfig(), model, leaf_name)
    except ValueError:
        return True
    return False


def finds_tied_layers(model: nn.Module) -> bool:
    """Whether PEFT sees a layer that is tied to the input embeddings."""
    return bool(_get_module_names_tied_with_embedding(model))
