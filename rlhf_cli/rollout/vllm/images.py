"""Images in vLLM: where it can read them, its settings for them, and the pixels that it receives."""

from __future__ import annotations

import base64
import subprocess
from collections.abc import Iterable
from functools import cache
from pathlib import Path
from typing import Any

from transformers import PretrainedConfig

from rlhf_cli.data.images import ImageRef, load_image
from rlhf_cli.errors import ConfigError, Problem
from rlhf_cli.models import architecture
from rlhf_cli.models.vision.processor import Processor
from rlhf_cli.options.schema.generation import VllmConfig

PROCESSOR_CACHE_GB = 1  # of CPU memory per vLLM; an image only has to stay there for one group
WITHOUT_TORCHVISION = ("idefics3",)  # vLLM's other models import it
FIND_TORCHVISION = "import importlib.util, sys; sys.exit(not importlib.util.find_spec('torchvision'))"


def why_no_images(settings: VllmConfig, processor: Processor, on_gpu: bool) -> str | None:
    """Why the installed vLLM cannot read images as the policy does, or None if it can."""
    config = processor.config
    kind = config.model_type
    if not processor.is_tested:
        return f"vLLM has its own code for the images of {kind} models, which has not been compared with the policy's"
    if not on_gpu and _attends_ahead(config):
        return f"the image tokens of this {kind} model attend in both directions, which vLLM cannot do on a CPU"
    if kind == "idefics3":
        side = config.vision_config.image_size
        tile = processor.inner.image_processor.max_image_size["longest_edge"]
        if tile != side:
            return (
                f"vLLM reads only tiles of {side} pixels with this {kind} model, but max_image_size is {tile}"
                " (model.processor_kwargs)"
            )
    python = settings.python_path
    if kind not in WITHOUT_TORCHVISION and python.is_file() and not _has_torchvision(python):
        return (
            f"vLLM needs torchvision for the images of {kind} models, and {python} lacks it (run `rlhf install-vllm`)"
        )
    return None


def check_images(settings: VllmConfig, processor: Processor | None, on_gpu: bool) -> None:
    """Raise ConfigError if a run with this processor cannot use vLLM. None stands for a run without images."""
    if processor is not None and (why := why_no_images(settings, processor, on_gpu)):
        raise ConfigError(Problem("generation.engine", f"is vllm, but {why}; generation.engine=own has no such limit"))


def image_arguments(processor: Processor, length: int, on_cpu: bool) -> dict[str, Any]:
    """Arguments of `Server.start` for prompts of up to `length` tokens with images."""
    return {
        "images": {
            "placeholder_id": processor.inner.tokenizer.convert_tokens_to_ids(processor.placeholder),
            "token_id": processor.token_id,
            "reserved_ids": [i for i in processor.reserved_ids() if i < architecture.vocab_size(processor.config)],
            "backend": processor.inner.image_processor.backend,
        },
        "language_model_only": False,
        "limit_mm_per_prompt": {"image": length, "video": 0, "audio": 0},  # an image has at least one token
        "mm_processor_cache_gb": PROCESSOR_CACHE_GB,
        "mm_device_do_normalize": False,  # the processor does it, as for the trainer
        "skip_mm_profiling": on_cpu,  # a trial with the largest images takes minutes there, and decides nothing
    }


def adapt_config(config: Any, processor: Processor | None) -> None:
    """Write into the config for vLLM what vLLM reads there and transformers does not."""
    if config.model_type == "gemma4" and processor is not None:
        config.vision_config.default_output_length = processor.inner.image_processor.max_soft_tokens
    if config.model_type == "glm4v":
        config.text_config.attention_bias = True  # transformers always has these biases; vLLM would skip them
        config.text_config.rope_parameters.setdefault("partial_rotary_factor", 1.0)  # vLLM's default is 0.5
    if config.model_type == "qwen3_vl_moe":
        config.text_config.norm_topk_prob = True  # transformers always normalizes, and has no such setting


def encoded_pixels(images: Iterable[ImageRef]) -> dict[str, tuple[int, int, str]]:
    """Width, height and base64 RGB values of each image, by digest. Raises DataError if a file has changed."""
    encoded = {}
    for image in dict.fromkeys(images):
        pixels = load_image(image)
        encoded[image.digest] = (*pixels.size, base64.b64encode(pixels.tobytes()).decode())
    return encoded


def _attends_ahead(config: PretrainedConfig) -> bool:
    setting = getattr(architecture.text_config(config), "use_bidirectional_attention", None)
    return config.model_type == "gemma3" or setting == "vision"


@cache
def _has_torchvision(python: Path) -> bool:
    return subprocess.run([python, "-I", "-c", FIND_TORCHVISION], capture_output=True, check=False).returncode == 0
