"""The memory that a vision tower needs for the images of a micro-batch, for the estimates of models/memory/estimate.py.

With the tower's width h and MLP width I, a block keeps 8h + 2I numbers per patch for the backward pass. Rotary
positions (Qwen), and gated MLPs with RMS norms (Gemma 4, Pixtral) keep more.
"""

from __future__ import annotations

from typing import Any

import torch
from transformers import PretrainedConfig

from rlhf_cli.schema import LoadedModelConfig

# Multiples of h and of I. By the start of the tower's type; others have PLAIN_BLOCK.
BLOCKS = {"pixtral": (14, 4), "gemma4": (34, 4), "qwen3": (12, 2)}
PLAIN_BLOCK = (8, 2)


def tower_bytes(
    config: PretrainedConfig, model: LoadedModelConfig, dtype: torch.dtype, rows: float, image_tokens: int
) -> int:
    """For `rows` rows with `image_tokens` image tokens each. A frozen tower reads one image at a time."""
    if not image_tokens:
        return 0
    vision = config.vision_config
    patches = image_tokens * patches_per_token(config) * (1 if model.train_vision == "none" else rows)
    of_width, of_mlp = BLOCKS.get(vision.model_type.partition("_")[0], PLAIN_BLOCK)
    block = of_width * vision.hidden_size + of_mlp * vision.intermediate_size
    depth = getattr(vision, "depth", None) or vision.num_hidden_layers
    if model.train_vision != "all":
        kept = block
    elif model.gradient_checkpointing:
        kept = block + depth * vision.hidden_size
    else:
        kept = depth * block
    pixels = 3 * vision.patch_size**2 * getattr(vision, "temporal_patch_size", 1)
    mask = patches if vision.model_type == "pixtral" else 0  # it attends over all images as one sequence
    return int(dtype.itemsize * patches * (kept + pixels + mask))


def patches_per_token(config: Any) -> int:
    """How many patches of the vision tower become one image token."""
    vision = config.vision_config
    if tokens := getattr(config, "mm_tokens_per_image", None):
        return int((vision.image_size // vision.patch_size) ** 2 // tokens)
    names = ("spatial_merge_size", "scale_factor", "pooling_kernel_size")
    return int(next(getattr(part, name) for part in (config, vision) for name in names if hasattr(part, name)) ** 2)
