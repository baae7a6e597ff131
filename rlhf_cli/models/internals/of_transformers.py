"""transformers' private names, and our patches of its globals."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from types import ModuleType, SimpleNamespace
from typing import Any

import torch
from torch import Tensor
from transformers import AttentionInterface, AttentionMaskInterface, PretrainedConfig, PreTrainedModel
from transformers.core_model_loading import Transpose
from transformers.modeling_utils import ALL_ATTENTION_FUNCTIONS

COMMIT_HASH = "_commit_hash"  # of a config, and of the dict that it is read from
IGNORED_TENSORS = "_keys_to_ignore_on_load_unexpected"  # of a model or its class
GATE_METHOD = "_apply_gate"  # of experts: the output of `gate_up_proj` -> the input of `down_proj`


# --- configs


def commit_hash(config: PretrainedConfig) -> str | None:
    """The commit that a config from the Hub was read at."""
    return getattr(config, COMMIT_HASH, None)


def set_commit_hash(config: PretrainedConfig, commit: str | None) -> None:
    """It is never written to config.json."""
    setattr(config, COMMIT_HASH, commit)


def attention_implementation(config: PretrainedConfig) -> str | None:
    """The name of the attention function. None until one is chosen, at the latest when the model is built."""
    return config._attn_implementation


def set_attention_implementation(config: PretrainedConfig, name: str | None) -> None:
    """Choose the function of the config and its parts, without the checks of a model's `set_attn_implementation`."""
    config._attn_implementation = name


# --- models


def declares_attention_interface(model: PreTrainedModel) -> bool:
    return getattr(model, "_supports_attention_backend", False)


def can_switch_attention(model: PreTrainedModel) -> bool:
    """Whether the model's source looks up its attention function by name."""
    return bool(model._can_set_attn_implementation())


def supports_sdpa(model: PreTrainedModel) -> bool:
    return model._supports_sdpa


def supports_flash_attention(model: PreTrainedModel) -> bool:
    return model._supports_flash_attn


def use_grouped_experts(model: PreTrainedModel) -> None:
    """Replace transformers' "auto", which on a GPU may copy the experts' weights for each token of a batch."""
    for module in model.modules():
        if isinstance(module, PreTrainedModel) and module.config._experts_implementation == "auto":
            module.config._experts_implementation_internal = "grouped_mm"


def apply_gate(experts: Any, gate_and_up: Tensor) -> Tensor:
    """The experts' activation: (S, 2 * width) -> (S, width)."""
    return getattr(experts, GATE_METHOD)(gate_and_up)


# --- loading and saving


def build_model(model_class: Any, config: PretrainedConfig, **options: Any) -> PreTrainedModel:
    """An Auto class's `from_config`, for a model class."""
    return model_class._from_config(config, **options)


def has_loaded_adapter(model: PreTrainedModel) -> bool:
    """Whether `from_pretrained` added an adapter from the model's directory."""
    return getattr(model, "_hf_peft_config_loaded", False)


def ignored_tensors(model: PreTrainedModel | type[PreTrainedModel]) -> Collection[str] | None:
    """Patterns for the stored tensors that loading skips silently, such as those of draft layers."""
    return getattr(model, IGNORED_TENSORS)


def weight_conversions(model: PreTrainedModel) -> list[Any] | None:
    """The renamings and conversions that `from_pretrained` applied."""
    return getattr(model, "_weight_conversions", None)


@contextmanager
def using_weight_conversions(model: PreTrainedModel, transforms: Sequence[Any]) -> Iterator[None]:
    """Inside, `revert_weight_conversion` reverts these. The model must have none of its own."""
    model._weight_conversions = transforms
    try:
        yield
    finally:
        del model._weight_conversions


# --- patches


def register_attention(name: str, attention: Callable[..., Any], mask: Callable[..., Any]) -> None:
    AttentionInterface.register(name, attention)
    AttentionMaskInterface.register(name, mask)


def wrap_attention(name: str, wrapper: Callable[..., Any]) -> None:
    """Replace an attention function, for all models, by `wrapper(function, name, ...)`, unless that was done."""
    attention = ALL_ATTENTION_FUNCTIONS[name]
    if getattr(attention, "func", None) is not wrapper:
        AttentionInterface.register(name, partial(wrapper, attention, name))


def wrap_model_function(modeling: ModuleType, name: str, wrapper: type, *args: Any) -> None:
    """Replace a function of a family's module, for all models, by `wrapper(function, *args)`, unless that was done."""
    if not isinstance(function := getattr(modeling, name), wrapper):
        setattr(modeling, name, wrapper(function, *args))


@contextmanager
def transposing_by_shape(full_shape: Callable[[Any], torch.Size]) -> Iterator[None]:
    """transformers transposes Qwen3-VL MoE's experts if their shape differs, as a placeholder's always does."""
    convert = Transpose.convert

    def convert_unsharded(*args: Any, model: Any = None, **kwargs: Any) -> Any:
        def get_parameter(name: str) -> Tensor:
            return torch.empty(full_shape(model.get_parameter(name)), device="meta")

        return convert(*args, model=SimpleNamespace(get_parameter=get_parameter), **kwargs)

    Transpose.convert = convert_unsharded
    try:
        yield
    finally:
        Transpose.convert = convert


@contextmanager
def pillow_as_torchvision_backend(family: str) -> Iterator[None]:
    """Inside, importing a family's image processing for torchvision gives that for pillow."""
    package = f"transformers.models.{family}"
    backend = f"{package}.image_processing_{family}"
    sys.modules[backend] = importlib.import_module(f"{package}.image_processing_pil_{family}")
    try:
        yield
    finally:
        del sys.modules[backend]
