"""Load a policy for inference (generate, evaluate, chat), with its tokenizer, template and adapter."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import nn

from rlhf_cli.data.render.templates import Template, TemplateChoice, as_trained
from rlhf_cli.models.load import load_config, load_policy, resolve_dtype
from rlhf_cli.models.lora import load_adapter
from rlhf_cli.models.lora.merge import merge_adapter
from rlhf_cli.models.tokenizer import tokenizer_of
from rlhf_cli.models.vision.processor import Processor
from rlhf_cli.models.vision.template import resolve_model_template
from rlhf_cli.options.schema import ReadModelConfig
from rlhf_cli.store.artifacts import find_readable


class Policy(NamedTuple):
    """model: a causal LM in evaluation mode, an adapter merged into it; template: as its run has it."""

    model: nn.Module
    tokenizer: Any
    template: Template


def open_tokenizer(
    settings: ReadModelConfig, template: TemplateChoice, expects_images: bool = False
) -> tuple[Any, Template]:
    """Tokenizer and template of the policy at settings.path, as `open_policy` has them."""
    found = find_readable(str(settings.path), "policy", weights=False)
    if not found.is_local:  # else an encoder is refused for its tokenizer
        load_config(found.path, settings.revision, settings.trust_remote_code)
    tokenizer = tokenizer_of(found, settings.revision, settings.trust_remote_code)
    is_run = Path(found.path) != Path(found.named).expanduser()  # and not its model/ alone
    manifest = found.manifest if is_run else None
    processor = Processor(found, settings.revision, settings)
    resolved = resolve_model_template(template, manifest, tokenizer, processor, expects_images or None)
    return tokenizer, as_trained(resolved, found.manifest)


def open_processor(settings: ReadModelConfig) -> Processor:
    """The image processor of the policy at settings.path."""
    return Processor(find_readable(str(settings.path), "policy", weights=False), settings.revision, settings)


def open_policy(
    settings: ReadModelConfig, template: TemplateChoice, device: torch.device, expects_images: bool = False
) -> Policy:
    """The policy at settings.path: a run directory, a model directory, an adapter whose base is there, or a hub id.

    Raises ModelError for everything else.
    """
    tokenizer, resolved = open_tokenizer(settings, template, expects_images)
    found = find_readable(str(settings.path), "policy", weights=False)
    weights_at, revision = found.weights(settings.revision)
    settings = replace(settings, revision=revision)
    dtype = resolve_dtype(settings.dtype, device)
    model: Any = load_policy(settings, weights_at, dtype, device, len(tokenizer))
    if found.is_adapter:
        is_quantized = getattr(model, "is_quantized", False)  # merging would round its weights once more
        model = load_adapter(model, found.path, full_precision=not is_quantized)
        model = model if is_quantized else merge_adapter(model)
    return Policy(model.to(device).eval(), tokenizer, resolved)
