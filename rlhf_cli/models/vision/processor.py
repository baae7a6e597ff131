"""A multimodal model's own processor, which turns images into tokens and pixel tensors."""

from __future__ import annotations

import importlib
import inspect
import json
import re
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from functools import cached_property
from hashlib import blake2b
from pathlib import Path
from typing import Any

from PIL import Image
from torch import Tensor
from transformers import PretrainedConfig
from transformers.models.auto.configuration_auto import model_type_to_module_name
from transformers.models.auto.image_processing_auto import AutoImageProcessor
from transformers.models.auto.processing_auto import PROCESSOR_MAPPING_NAMES
from transformers.utils import is_torchvision_available

from rlhf_cli.artifacts import Artifact
from rlhf_cli.errors import ModelError
from rlhf_cli.models.load import explain_load_error, read_config
from rlhf_cli.models.save.base import PROCESSOR_FILES
from rlhf_cli.models.tokenizer import load_tokenizer
from rlhf_cli.schema import ModelLoadingConfig

# tests/models/test_image_families.py compares each with its processor and its plain model.
IMAGE_MODELS = ("gemma3", "gemma4", "idefics3", "mistral3", "qwen3_5", "qwen3_5_moe", "qwen3_vl", "qwen3_vl_moe")
MEDIA_TOKENS = ("image_token_id", "video_token_id", "audio_token_id")
# Model types whose processor is defined with another type.
PROCESSOR_MODULES = {
    "mistral3": "pixtral",
    "qwen3_5": "qwen3_vl",
    "qwen3_5_moe": "qwen3_vl",
    "qwen3_vl_moe": "qwen3_vl",
}
KWARGS = "model.processor_kwargs"
# Settings that follow from the weights. Gemma 3's processor also ignores stored pan-and-scan settings.
FIXED = re.compile(r"(temporal_)?patch_size|(spatial_)?merge_size|pooling_kernel_size")
FIXED_IN_GEMMA3 = re.compile(r"size|.*pan_and_scan.*")


class Processor:
    """Implements `data.images.ImageTokens` for any model. Nothing is loaded before an image needs it.

    Args:
        found: The model, or an adapter, which may have processor settings of its own.
        revision: Of a Hub id.
    """

    def __init__(self, found: Artifact, revision: str | None, settings: ModelLoadingConfig):
        self.name = found.named
        self.kwargs: Mapping[str, Any] = settings.processor_kwargs
        self._weights = found.weights(revision)
        has_own = found.is_adapter and any((Path(found.path) / name).is_file() for name in PROCESSOR_FILES)
        self.adapter = Path(found.path) if has_own else None  # whose settings replace the base's
        self._settings = settings
        self._expansions: dict[tuple[int, int], str] = {}

    def of_model(self, found: Artifact, revision: str | None) -> Processor:
        """That of another model, with the same `kwargs`."""
        return Processor(found, revision, self._settings)

    @property
    def placeholder(self) -> str:
        return str(self.inner.image_token)

    @property
    def token_id(self) -> int:
        self.check()
        return int(self.config.image_token_id)

    @cached_property
    def digest(self) -> str:
        settings = self.inner.to_dict()
        settings["image_processor"].pop("image_processor_type", None)  # it names the backend
        return blake2b(json.dumps(settings, sort_keys=True, default=str).encode(), digest_size=16).hexdigest()

    def reserved_ids(self) -> tuple[int, ...]:
        if not self.reads_images:
            return ()
        return tuple(found for name in MEDIA_TOKENS if (found := getattr(self.config, name, None)) is not None)

    def expansion(self, pixels: Image.Image) -> str:
        if pixels.size not in self._expansions:
            found = self.inner(text=[self.placeholder], images=[[pixels]], return_text_replacement_offsets=True)
            ((offsets,),) = found["text_replacement_offsets"]
            self._expansions[pixels.size] = offsets["replacement"]
        return self._expansions[pixels.size]

    def num_tokens(self, pixels: Image.Image) -> int:
        """How many positions of a sequence hold the features of this image."""
        return self.expansion(pixels).count(self.inner.tokenizer.convert_ids_to_tokens(self.token_id))

    def pixel_inputs(self, images: Sequence[Image.Image]) -> dict[str, Tensor]:
        """What the processor returns for a batch with one of these images in each row, on the CPU."""
        rows = [[pixels] for pixels in images]
        return dict(self.inner(text=[self.placeholder] * len(rows), images=rows, padding=True, return_tensors="pt"))

    def prompt_inputs(self, pixels: Image.Image, text: str) -> dict[str, Tensor]:
        """What the processor returns for one text, in which `{}` stands for the image."""
        return dict(self.inner(text=[text.format(self.placeholder)], images=[[pixels]], return_tensors="pt"))

    def check_count(self, num_tokens: int, num_features: int) -> None:
        """Raise ModelError unless the tower gave a feature for each token that the processor wrote."""
        if num_tokens != num_features:
            raise ModelError(
                f"{KWARGS}: the processor of {self.name} writes {num_tokens} image tokens, but the model computes"
                f" {num_features} features; if you changed the image size, change the number of tokens too"
            )

    def changes(self) -> tuple[dict[str, Any], dict[str, Any]]:
        """`kwargs`, divided into settings of the processor itself and of its image processor."""
        if not self.kwargs:
            return {}, {}
        own = _own_settings(type(self.inner))
        of_images = _image_settings(self.inner.image_processor)
        return _only(self.kwargs, own), _only(self.kwargs, of_images)

    @cached_property
    def config(self) -> PretrainedConfig:
        return read_config(*self._weights, self._settings.trust_remote_code)

    @property
    def reads_images(self) -> bool:
        return self.config.model_type in IMAGE_MODELS and getattr(self.config, "vision_config", None) is not None

    def check(self) -> None:
        """Raise ModelError unless images are supported with this model."""
        if self.reads_images:
            return
        kind = self.config.model_type
        has_tower = getattr(self.config, "vision_config", None) is not None
        problem = f"images are not supported with {kind} models" if has_tower else f"this {kind} model reads only text"
        raise ModelError(
            f"{self.name}: the data has images, but {problem}. Use a model of type {', '.join(IMAGE_MODELS)}, or set"
            " data.images=ignore"
        )

    @cached_property
    def inner(self) -> Any:
        """The processor of transformers, without its video and audio parts, which need torchvision."""
        self.check()
        path, revision = self._weights if self.adapter is None else (str(self.adapter), None)
        kind = _images_only(self.config.model_type)
        try:
            stored, _ = kind.get_processor_dict(path, revision=revision or "main")
            image_processor = AutoImageProcessor.from_pretrained(path, revision=revision)
        except Exception as error:
            raise explain_load_error(error, path, "image processor") from error
        parts: dict[str, Any] = dict.fromkeys(kind.get_attributes())
        own = _own_settings(kind)
        of_images = _image_settings(image_processor)
        if unknown := self.kwargs.keys() - own - of_images:
            known = ", ".join(sorted(own | image_processor.to_dict().keys() - {"image_processor_type"}))
            raise ModelError(f"{KWARGS}: the processor of {self.name} has no setting {min(unknown)!r}; it has {known}")
        for name in self.kwargs:
            if FIXED.fullmatch(name) or (self.config.model_type == "gemma3" and FIXED_IN_GEMMA3.fullmatch(name)):
                raise ModelError(f"{KWARGS}: {name} cannot be changed for {self.name}; remove it")
        changes = _only(self.kwargs, of_images)
        try:
            parts["image_processor"] = type(image_processor).from_dict(image_processor.to_dict() | changes)
            if changes:
                parts["image_processor"]([[Image.new("RGB", (64, 64))]])
        except (TypeError, ValueError, KeyError) as error:
            raise ModelError(f"{KWARGS}: the image processor of {self.name} rejects them: {error}") from error
        parts["tokenizer"] = load_tokenizer(
            *self._weights, self._settings.trust_remote_code
        )  # some processors change theirs
        parts["tokenizer"].pad_token = parts["tokenizer"].pad_token or parts["tokenizer"].eos_token
        return kind(**parts, **_only({**stored, **self.kwargs}, own))


def _own_settings(kind: Any) -> set[str]:
    return inspect.signature(kind.__init__).parameters.keys() - {
        *kind.get_attributes(),
        "self",
        "kwargs",
        "chat_template",
    }


def _image_settings(image_processor: Any) -> set[str]:
    return {*image_processor.to_dict(), *type(image_processor).valid_kwargs.__annotations__}


def _only(settings: Mapping[str, Any], names: set[str]) -> dict[str, Any]:
    return {name: value for name, value in settings.items() if name in names}


def processor_class(model_type: str) -> Any:
    """The processor class that transformers has for a model type, also where torchvision is missing."""
    name = PROCESSOR_MODULES.get(model_type, model_type_to_module_name(model_type))
    package = f"transformers.models.{name}"
    with ExitStack() as stack:
        if name == "pixtral" and not is_torchvision_available():
            # It imports one function from the torchvision backend. The pillow backend has the same.
            backend = f"{package}.image_processing_{name}"
            sys.modules[backend] = importlib.import_module(f"{package}.image_processing_pil_{name}")
            stack.callback(sys.modules.pop, backend)
        return getattr(importlib.import_module(f"{package}.processing_{name}"), PROCESSOR_MAPPING_NAMES[name])


def _images_only(model_type: str) -> Any:
    """`processor_class`, changed to accept None for a part."""
    published = processor_class(model_type)

    def check_part(self: Any, part_name: str, part: Any) -> Any:
        return None if part is None else published.check_argument_for_proper_class(self, part_name, part)

    return type(published.__name__, (published,), {"check_argument_for_proper_class": check_part})
