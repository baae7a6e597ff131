"""Choose the chat template of a multimodal model so that a run with images has the tokens of its processor.

Older checkpoints keep the template for images in the processor's files only, and LLaVA leaves BOS to its processor.
A run without images follows the tokenizer, whose template may have more to offer, such as tools.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from functools import cache
from typing import Any

from rlhf_cli.data.prepare.images import has_media
from rlhf_cli.data.render.defaults import without_defaults
from rlhf_cli.data.render.renderer import renderer_for
from rlhf_cli.data.render.templates import Template, TemplateChoice, resolve_template
from rlhf_cli.errors import ModelError
from rlhf_cli.models.save.chat_template import ChatTemplate, named_templates
from rlhf_cli.models.vision.processor import Processor
from rlhf_cli.options.schema import SourceConfig


def resolve_model_template(
    options: TemplateChoice,
    manifest: Mapping[str, Any] | None,
    tokenizer: Any,
    processor: Processor | None,
    expects_images: bool | None = None,
) -> Template:
    """`resolve_template` for a model that may get images. If the processor's template is used, the tokenizer gets it.

    Args:
        options: If they name data, it is searched for images, but only if the template depends on that.
        expects_images: Whether there are images, if the caller knows. The data is then not searched.
    """

    @cache
    def has_images() -> bool:
        if expects_images is not None:
            return expects_images
        return isinstance(options, SourceConfig) and has_media(options)

    choice = options if isinstance(options, str) else options.template
    trained_with = (manifest or {}).get("template")
    is_own = choice == "tokenizer" or (choice == "auto" and trained_with in (None, "tokenizer"))
    if processor is None or not is_own or not _reads_images(processor):
        return resolve_template(options, manifest, tokenizer)
    if not _renders_images(tokenizer.chat_template) and _renders_images(processor.chat_template) and has_images():
        tokenizer.chat_template = processor.chat_template
    template = resolve_template(options, manifest, tokenizer)
    is_set = trained_with == template.name or (not isinstance(options, str) and options.add_special_tokens is not None)
    if not is_set and _omits_bos(template, tokenizer) and has_images() and processor.adds_bos:
        return template._replace(add_special_tokens=True)
    return template


def _renders_images(template: ChatTemplate) -> bool:
    return any("image" in without_defaults(jinja) for jinja in named_templates(template).values())


def _reads_images(processor: Processor) -> bool:
    with suppress(ModelError):  # a broken config is reported when the model is loaded
        return processor.reads_images
    return False


def _omits_bos(template: Template, tokenizer: Any) -> bool:
    """Whether the tokenizer begins a text with BOS, and the template does not."""
    if template.add_special_tokens or tokenizer("").input_ids[:1] != [tokenizer.bos_token_id]:
        return False
    return not renderer_for(template, tokenizer.special_tokens_map).probe().startswith(tokenizer.bos_token)
