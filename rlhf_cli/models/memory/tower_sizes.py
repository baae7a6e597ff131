"""The memory that a vision tower needs for the images of a micro-batch, for the estimates of models/memory/estimate.py.

With the tower's width h and MLP width I, a block keeps 8h + 2I numbers per patch for the backward pass. Rotary
positions (Qwen), and gated MLPs with RMS norms (Gemma 4, GLM, Pixtral, Qwen2.5-VL) keep more. The estimate for
an untested family is rough.
"""

from __future__ import annotations

from typing import Any

import torch
from transformers import PretrainedConfig

from rlhf_cli.options.schema import LoadedModelConfig

# Multiples of h and of I. By the start of the tower's type; others have PLAIN_BLOCK.
BLOCKS = {
    "clip": (8, 3),
    "gemma4": (34, 4),
    "glm4v": (14, 4),
    "pixtral": (14, 4),
    "qwen2_5_vl": (14, 4),
    "qwen2_vl": (12, 3),
    "qwen3": (12, 2),
}
PLAIN_BLOCK = (8, 2)
# ViT-L/14, for the sizes that a config has under none of the usual names.
WIDTH = 1024
DEPTH = 24
PATCH_SIZE = 14


def tower_bytes(
    config: PretrainedConfig, model: LoadedModelConfig, dtype: torch.dtype, rows: float, image_tokens: int
) -> int:
    """For `rows` rows with `image_tokens` image tokens each. A frozen tower reads one image at a time."""
    if not image_tokens:
        return 0
    vision = config.vision_config
    patches = image_tokens * patches_per_token(config) * (1 if model.train_vision == "none" else rows)
    of_width, of_mlp = next((BLOCKS[kind] for kind in BLOCKS if vision.model_type.startswith(kind)), PLAIN_BLOCK)
    width, mlp_width = block_widths(vision)
    block = of_width * width + of_mlp * mlp_width
    depth = _size(vision, "depth", "num_hidden_layers") or DEPTH
    if model.train_vision != "all":
        kept = block
    elif model.gradient_checkpointing:
        kept = block + depth * width
    else:
        kept = depth * block
    pixels = 3 * (_size(vision, "patch_size") or PATCH_SIZE) ** 2 * (_size(vision, "temporal_patch_size") or 1)
    mask = patches if vision.model_type == "pixtral" else 0  # it attends over all images as one sequence
    return int(dtype.itemsize * patches * (kept + pixels + mask))


def block_widths(vision: Any) -> tuple[int, int]:
    """The width h of a tower's blocks, and the width I of their MLPs."""
    width = _size(vision, "embed_dim", "hidden_size") or WIDTH  # Qwen2-VL's hidden_size is that of its output
    if vision.model_type.startswith("glm4v"):  # its intermediate_size is that of the connector
        return width, vision.out_hidden_size
    return width, _size(vision, "intermediate_size") or width * (_size(vision, "mlp_ratio") or 4)


def patches_per_token(config: Any) -> int:
    """How many patches of the vision tower become one image token."""
    vision = config.vision_config
    if tokens := getattr(config, "mm_tokens_per_image", None):
        return int((vision.image_size // vision.patch_size) ** 2 // tokens)
    names = ("spatial_merge_size", "scale_factor", "pooling_kernel_size")
    return (_size(config, *names) or _size(vision, *names) or 1) ** 2


def _size(config: Any, *names: str) -> int | None:
    """The first of these settings that is an integer."""
    return next((value for name in names if isinstance(value := getattr(config, name, None), int)), None)
