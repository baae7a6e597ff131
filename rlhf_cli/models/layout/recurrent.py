"""The recurrent and convolutional layers of hybrid models, and whether they can keep packed documents apart."""

from __future__ import annotations

import inspect
import re
import sys
from types import ModuleType

from torch import nn
from transformers import PretrainedConfig
from transformers.cache_utils import DynamicCache

from rlhf_cli.models import architecture
from rlhf_cli.models.internals.of_transformers import (
    can_switch_attention,
    declares_attention_interface,
    wrap_model_function,
)
from rlhf_cli.models.layout.scans import SCANS, RestartingScan

# Layers of transformers' cache, by name since older versions lack some. A block without a cache of its own has a dummy.
ATTENTION_LAYERS = {"DynamicLayer", "DynamicSlidingWindowLayer", "DummyLayer"}
STATE_LAYERS = {"LinearAttentionLayer", "LinearAttentionAndFullAttentionLayer"}
# transformers has no list of its scans: the decorator of each PyTorch implementation names the package of its kernel.
FALLBACK = re.compile(r'@use_kernel_func_from_hub_with_fallback\(\s*"\w+",\s*"(\w+)"[^)]*\)\s*def (\w+)')
DECODING_STEPS = {"causal_conv1d_update", "torch_recurrent_gated_delta_rule", "mamba2_selective_state_update"}
TAKES_BORDERS = "takes_document_borders"  # the attribute of a model


def mixers(model: nn.Module) -> list[nn.Module]:
    """The layers that carry a state along the text."""
    layers = architecture.text_modules(model).values()
    return [layer for layer in layers if any(isinstance(child, nn.Conv1d) for child in layer.children())]


def kernel_functions(model: nn.Module) -> dict[str, str]:
    """The functions of the mixers that have an optional kernel, each with the import name of its package."""
    sources = [inspect.getsource(module) for module in _python_modules(model)]
    return {function: package for source in sources for package, function in FALLBACK.findall(source)}


def cache_layers(config: PretrainedConfig) -> list[str]:
    """The class name of each layer in transformers' cache."""
    return [type(layer).__name__ for layer in DynamicCache(config=config).layers]


def has_states(config: PretrainedConfig) -> bool:
    return not STATE_LAYERS.isdisjoint(cache_layers(config))


def num_attention_layers(model: nn.Module | PretrainedConfig) -> int:
    config = architecture.text_config(model)
    if not has_states(config):
        return architecture.num_layers(model)
    return sum(layer not in ("LinearAttentionLayer", "DummyLayer") for layer in cache_layers(config))  # dummy: an MLP


def uses_attention_interface(model: nn.Module) -> bool:
    """Whether attention goes through transformers' interface. Most hybrids use it without declaring that."""
    plain = architecture.plain_model(model)
    if declares_attention_interface(plain):
        return True
    return has_states(plain.config) and can_switch_attention(plain)


def why_no_borders(model: nn.Module) -> str | None:
    """Why layers other than plain attention would mix packed documents. The model may be on the meta device."""
    layers = set(cache_layers(architecture.text_config(model))) - ATTENTION_LAYERS
    if not layers:
        return None
    scans = kernel_functions(model).keys() - DECODING_STEPS
    if layers <= STATE_LAYERS and scans and scans <= SCANS.keys():
        return None
    return "has recurrent, convolutional or sparse attention layers that cannot restart at a document"


def enable_borders(model: nn.Module) -> bool:
    """Make a model's scans accept `Borders`. Returns whether it has any, and all of them do."""
    plain = architecture.plain_model(model)
    if not hasattr(plain, TAKES_BORDERS):
        takes_borders = bool(kernel_functions(model)) and why_no_borders(model) is None
        setattr(plain, TAKES_BORDERS, takes_borders)
        if takes_borders:
            _replace_scans(model)
    return bool(getattr(plain, TAKES_BORDERS))


def _replace_scans(model: nn.Module) -> None:
    for module in _python_modules(model):
        for name in SCANS.keys() & vars(module).keys():
            wrap_model_function(module, name, RestartingScan, SCANS[name])


def _python_modules(model: nn.Module) -> set[ModuleType]:
    return {sys.modules[type(mixer).__module__] for mixer in mixers(model)}
