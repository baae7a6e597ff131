"""Locate the text config, decoder and output head of any model, whether text-only or a multimodal wrapper.

A wrapper (`...ForConditionalGeneration`) nests a language model next to other towers, such as a vision encoder, and its
outer config has no `vocab_size` or `hidden_size`. Every function here accepts PEFT-wrapped models too.

    model        the class that is loaded and saved
      backbone     everything below the head: token ids -> `last_hidden_state`
        decoder      the language model's embeddings and blocks; the backbone itself in most text-only models
        (towers)     vision and audio encoders and their projectors, which text never reaches
      head         hidden states -> logits
"""

from __future__ import annotations

import sys
from typing import Any

from peft import PeftModel
from torch import nn
from transformers import PretrainedConfig
from transformers.utils import TRANSFORMERS_DYNAMIC_MODULE_NAME

# The modules that map a vision tower's output into the language model. Qwen has them inside its tower.
CONNECTORS = {"connector", "multi_modal_projector", "embed_vision", "merger", "deepstack_merger_list"}
VISION_TOWERS = {"vision_model", "vision_tower", "visual"}


def plain_model(model: nn.Module) -> Any:
    """The transformers model inside a PEFT one (its adapters stay in place), or the model itself."""
    return model.get_base_model() if isinstance(model, PeftModel) else model


def text_config(source: nn.Module | PretrainedConfig) -> PretrainedConfig:
    """The language model's config, given a model or its config. Not a copy."""
    config = plain_model(source).config if isinstance(source, nn.Module) else source
    return config.get_text_config()


def caps_attention(source: nn.Module | PretrainedConfig) -> bool:
    """Whether attention scores are soft-capped. SDPA omits that, and transformers 5.20 still chooses it."""
    return bool(getattr(text_config(source), "attn_logit_softcapping", None))


def has_sinks(model: nn.Module) -> bool:
    """Whether attention heads have a trained score that only enlarges the softmax's denominator."""
    return any(name.endswith(".sinks") for name, _ in model.named_parameters())


def has_remote_code(model: nn.Module) -> bool:
    return any(type(module).__module__.startswith(TRANSFORMERS_DYNAMIC_MODULE_NAME) for module in model.modules())


def is_wrapper(source: nn.Module | PretrainedConfig) -> bool:
    """Whether the language model is nested in a multimodal model."""
    config = plain_model(source).config if isinstance(source, nn.Module) else source
    return text_config(config) is not config


def vocab_size(source: nn.Module | PretrainedConfig) -> int:
    """Number of embedding rows, which may exceed the number of tokens in the tokenizer."""
    return int(text_config(source).vocab_size)


def grow_vocab_size(config: PretrainedConfig, num_tokens: int) -> None:
    """Make `config` describe the model after `load.grow_embeddings(model, num_tokens)`."""
    text_config(config).vocab_size = max(vocab_size(config), num_tokens)


def hidden_size(source: nn.Module | PretrainedConfig) -> int:
    return int(text_config(source).hidden_size)


def num_layers(source: nn.Module | PretrainedConfig) -> int:
    return int(text_config(source).num_hidden_layers)


def context_length(source: nn.Module | PretrainedConfig) -> int:
    """The longest sequence that the model supports, in tokens; `sys.maxsize` if it has no limit."""
    positions = getattr(text_config(source), "max_position_embeddings", None) or 0
    return positions if positions > 0 else sys.maxsize  # XLNet has -1


def decoder(model: nn.Module) -> Any:
    """The language model's embeddings and blocks, without the head or other towers. To run it, call `backbone`."""
    found = plain_model(model).get_decoder()
    if getattr(found, "get_output_embeddings", None) and found.get_output_embeddings() is not None:
        return found.get_decoder()  # some wrappers nest a complete causal LM
    return found


def backbone(model: nn.Module) -> Any:
    """The module to call for the hidden states that the model's own forward passes to its head.

    A wrapper embeds the tokens itself before it calls the decoder, and may treat some of them specially.
    """
    plain = plain_model(model)
    has_own_head = any(child is head(plain) for child in plain.children()) or head(plain) is None
    if is_wrapper(plain) and plain.base_model is not plain and has_own_head:
        return plain.base_model
    return decoder(plain)


def head(model: nn.Module) -> Any:
    """The output head of a language model; None for a reward model or critic, whose head is `score`."""
    return plain_model(model).get_output_embeddings()


def is_causal(config: PretrainedConfig) -> bool:
    """Whether a decoder's text tokens attend only to earlier ones."""
    settings = config.get_text_config()
    # Gemma 4's "vision" applies only among the tokens of an image.
    is_bidirectional = getattr(settings, "use_bidirectional_attention", None) not in (None, False, "vision")
    return bool(getattr(settings, "is_causal", True)) and not is_bidirectional


def has_tied_head(model: nn.Module) -> bool:
    """Whether the config makes the output head and the input embeddings one matrix."""
    plain = plain_model(model)
    is_tied = getattr(plain.config, "tie_word_embeddings", getattr(text_config(plain), "tie_word_embeddings", False))
    return bool(is_tied) and head(plain) is not None


def text_modules(model: nn.Module) -> dict[str, nn.Module]:
    """The modules that text passes through, by their names in the plain model: all except the other towers."""
    plain = plain_model(model)
    if not is_wrapper(plain):
        return dict(plain.named_modules())
    roots = (decoder(plain), plain.get_input_embeddings(), head(plain), getattr(plain, "score", None))
    used = {id(module) for root in roots if root is not None for module in root.modules()}
    return {name: module for name, module in plain.named_modules() if id(module) in used}


def tower_parameters(model: nn.Module) -> dict[str, nn.Parameter]:
    """The parameters that text never reaches, by their names in the plain model. Empty for a text-only model."""
    used = {id(p) for module in text_modules(model).values() for p in module.parameters(recurse=False)}
    return {name: p for name, p in plain_model(model).named_parameters() if id(p) not in used}


def is_trained_vision(name: str, train_vision: str) -> bool:
    """Whether model.train_vision includes the module or parameter with this full name."""
    parts = {"none": set(), "connector": CONNECTORS, "all": CONNECTORS | VISION_TOWERS}[train_vision]
    return not parts.isdisjoint(name.split("."))


def has_varying_rope(model: nn.Module) -> bool:
    """Whether RoPE's frequencies depend on the sequence length, so that a KV cache differs from a full forward pass."""
    for module in model.modules():
        found = getattr(module, "rope_type", "default")
        kinds = found.values() if isinstance(found, dict) else [found]  # by layer type, or one for all
        if any(kind in ("dynamic", "longrope") for kind in kinds):
            return True
    return False
