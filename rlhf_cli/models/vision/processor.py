"""A multimodal model's own processor, which turns images into tokens and pixel tensors."""

from __future__ import annotations

import importlib
import inspect
import json
import re
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import cached_property
from hashlib import blake2b
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image
from torch import Tensor
from transformers import MODEL_MAPPING, PretrainedConfig, ProcessorMixin
from transformers.models.auto.configuration_auto import model_type_to_module_name
from transformers.models.auto.image_processing_auto import AutoImageProcessor
from transformers.models.auto.processing_auto import PROCESSOR_MAPPING_NAMES
from transformers.utils import is_torchvision_available

from rlhf_cli.common.presence import is_file
from rlhf_cli.errors import ModelError
from rlhf_cli.models.internals.of_transformers import pillow_as_torchvision_backend
from rlhf_cli.models.load import explain_load_error, read_config
from rlhf_cli.models.tokenizer import load_tokenizer
from rlhf_cli.options.schema import ModelLoadingConfig
from rlhf_cli.store.artifacts import Artifact
from rlhf_cli.store.file_names import PROCESSOR_FILES

# tests/models/test_image_families.py compares each with its processor and its plain model. Others are probed.
TESTED_MODELS = (
    *("gemma3", "gemma4", "glm4v", "idefics3", "llava", "mistral3"),
    *("qwen2_5_vl", "qwen2_vl", "qwen3_5", "qwen3_5_moe", "qwen3_vl", "qwen3_vl_moe"),
)
MEDIA_TOKENS = ("image_token_id", "video_token_id", "audio_token_id")
ENCODED = "mm_encoder_outputs"  # the argument by which a backbone takes image features
PROBE_SIZES = ((64, 96), (480, 160))  # pixels; not square, so that rows and columns cannot be confused
KWARGS = "model.processor_kwargs"
# Settings that follow from the weights. Gemma 3's processor also ignores stored pan-and-scan settings.
FIXED = re.compile(r"(temporal_)?patch_size|(spatial_)?merge_size|pooling_kernel_size")
ALSO_FIXED = {
    "gemma3": r"size|.*pan_and_scan.*",
    "llava": r"crop_size|do_center_crop|vision_feature_select_strategy|num_additional_image_tokens",
}


def probe_images() -> list[Image.Image]:
    return [Image.fromarray(np.random.default_rng(0).integers(0, 256, (*size, 3), np.uint8)) for size in PROBE_SIZES]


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
        has_own = found.is_adapter and any(is_file(Path(found.path) / name) for name in PROCESSOR_FILES)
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
            self._expansions[pixels.size] = _expansion(self.inner, pixels)
        return self._expansions[pixels.size]

    def num_tokens(self, pixels: Image.Image) -> int:
        """How many positions of a sequence hold the features of this image."""
        return self.expansion(pixels).count(self.inner.tokenizer.convert_ids_to_tokens(self.token_id))

    def pixel_inputs(self, images: Sequence[Image.Image]) -> dict[str, Tensor]:
        """What the processor returns for a batch with one of these images in each row, on the CPU."""
        rows = [[pixels] for pixels in images]
        return dict(self.inner(text=[self.placeholder] * len(rows), images=rows, padding=True, return_tensors="pt"))

    def prompt_inputs(self, images: Sequence[Image.Image], text: str) -> dict[str, Tensor]:
        """What the processor returns for one text, in which each `{}` stands for an image."""
        return dict(self.inner(text=[text.replace("{}", self.placeholder)], images=[images], return_tensors="pt"))

    @property
    def adds_bos(self) -> bool:
        input_ids = self.prompt_inputs(probe_images()[:1], "{}")["input_ids"]
        return bool(input_ids[0, 0] == self.inner.tokenizer.bos_token_id)

    @cached_property
    def chat_template(self) -> str | dict[str, str] | None:
        """The processor's own, which may differ from the tokenizer's."""
        path, revision = self._weights
        stored: dict[str, Any] = {}
        with suppress(OSError, ValueError, LookupError, TypeError):  # `inner` reports it if the run has images
            stored, _ = ProcessorMixin.get_processor_dict(path, revision=revision or "main")
        return stored.get("chat_template")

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
    def is_tested(self) -> bool:
        return self.config.model_type in TESTED_MODELS

    @property
    def reads_images(self) -> bool:
        """Whether the model has the parts that images need. An untested family must also pass the probes."""
        config = self.config
        if getattr(config, "vision_config", None) is None:
            return False
        if self.is_tested:
            return True
        if config.model_type not in PROCESSOR_MAPPING_NAMES or type(config) not in MODEL_MAPPING:
            return False
        takes_features = ENCODED in inspect.signature(MODEL_MAPPING[type(config)].forward).parameters
        return takes_features and getattr(config, "image_token_id", None) is not None

    def check(self) -> None:
        """Raise ModelError unless `reads_images`."""
        if self.reads_images:
            return
        if getattr(self.config, "vision_config", None) is None:
            raise self.unsupported("it reads only text")
        raise self.unsupported("transformers cannot give it image features at the positions of an image token")

    def unsupported(self, reason: str) -> ModelError:
        return ModelError(
            f"{self.name}: images are not supported with this {self.config.model_type} model: {reason}. Use a model of"
            f" type {', '.join(TESTED_MODELS)}, or set data.images=ignore"
        )

    @cached_property
    def inner(self) -> Any:
        """The processor of transformers, without its video and audio parts, which need torchvision."""
        self.check()
        try:
            inner = self._load()
            obstacle = None if self.is_tested else _token_obstacle(inner)
        except ModelError:
            raise
        except Exception as error:  # from the processor's own code
            detail = " ".join(str(error).split())
            raise self.unsupported(f"its processor fails ({type(error).__name__}: {detail:.300})") from error
        if obstacle is not None:
            raise self.unsupported(obstacle)
        return inner

    def _load(self) -> Any:
        path, revision = self._weights if self.adapter is None else (str(self.adapter), None)
        model_type = self.config.model_type
        try:
            stored, _ = ProcessorMixin.get_processor_dict(path, revision=revision or "main")
            image_processor = AutoImageProcessor.from_pretrained(path, revision=revision)
        except Exception as error:
            raise explain_load_error(error, path, "image processor") from error
        has_one_processor = self.is_tested and model_type != "llava"  # Pixtral 12B is of that type, too
        kind = _images_only(processor_class(model_type, None if has_one_processor else stored.get("processor_class")))
        parts: dict[str, Any] = dict.fromkeys(kind.get_attributes())
        own = _own_settings(kind)
        of_images = _image_settings(image_processor)
        if unknown := self.kwargs.keys() - own - of_images:
            known = ", ".join(sorted(own | image_processor.to_dict().keys() - {"image_processor_type"}))
            raise ModelError(f"{KWARGS}: the processor of {self.name} has no setting {min(unknown)!r}; it has {known}")
        # A processor passes these in each call, whatever its image processor has stored.
        overridden = {} if self.is_tested else getattr(kind, "images_kwargs", None) or {}
        for name in self.kwargs:
            if FIXED.fullmatch(name) or re.fullmatch(ALSO_FIXED.get(model_type, ""), name) or name in overridden:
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
        inner = kind(**parts, **_only({**stored, **self.kwargs}, own))
        if model_type.startswith("llava") and "patch_size" in own and inner.patch_size is None:
            raise ModelError(
                f"{self.name}: its processor cannot count image tokens. Set patch_size, vision_feature_select_strategy"
                " and num_additional_image_tokens (1 for CLIP) in its processor_config.json"
            )
        return inner


def _expansion(inner: Any, pixels: Image.Image) -> str:
    found = inner(text=[str(inner.image_token)], images=[[pixels]], return_text_replacement_offsets=True)
    ((offsets,),) = found["text_replacement_offsets"]
    return str(offsets["replacement"])


def _token_obstacle(inner: Any) -> str | None:
    """Why expanding each image on its own does not give the processor's tokens; None if it does."""
    small, large = probe_images()
    images = [small, large, small]
    text = "Compare {}{} with {} in words."
    ours = text.format(*(_expansion(inner, pixels) for pixels in images))
    theirs = inner(text=[text.replace("{}", str(inner.image_token))], images=[images], add_special_tokens=False)
    if list(theirs["input_ids"][0]) != inner.tokenizer(ours, add_special_tokens=False).input_ids:
        return "its processor changes the text, or an image's tokens depend on the other images of a row"
    return None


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


def processor_class(model_type: str, stored_name: str | None = None) -> Any:
    """The processor class that a checkpoint names, or else that of its type, also where torchvision is missing."""
    class_name = stored_name if stored_name in PROCESSOR_MAPPING_NAMES.values() else PROCESSOR_MAPPING_NAMES[model_type]
    users = [model_type_to_module_name(kind) for kind, used in PROCESSOR_MAPPING_NAMES.items() if used == class_name]
    name = next(name for name in users if find_spec(f"transformers.models.{name}.processing_{name}"))
    package = f"transformers.models.{name}"
    with ExitStack() as stack:
        if name in ("gemma4", "pixtral") and not is_torchvision_available():
            # They import helpers from the torchvision backend. The pillow backend has the same.
            stack.enter_context(pillow_as_torchvision_backend(name))
        return getattr(importlib.import_module(f"{package}.processing_{name}"), str(class_name))


def _images_only(published: Any) -> Any:
    """A processor class, changed to accept None for a part."""

    def check_part(self: Any, part_name: str, part: Any) -> Any:
        return None if part is None else published.check_argument_for_proper_class(self, part_name, part)

    return type(published.__name__, (published,), {"check_argument_for_proper_class": check_part})
