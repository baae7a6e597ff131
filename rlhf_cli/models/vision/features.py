"""Run a model's vision tower and connector, and cache the results of frozen ones.

Shapes: N tokens of an image, H width of the language model, L layers that receive features (1 in most families).
"""

from __future__ import annotations

import inspect
from collections import OrderedDict
from collections.abc import Sequence
from hashlib import blake2b
from typing import Any, NamedTuple

import torch
from PIL import Image
from torch import Tensor

from rlhf_cli.data.images import ImageRef, Images, load_image
from rlhf_cli.models.vision.processor import Processor, probe_images

GRID = "image_grid_thw"
CACHE_BYTES = 2 << 30  # of CPU memory on each rank


class Features(NamedTuple):
    """What the language model reads of one image.

    Attributes:
        values: (L, N, H). The first replace token embeddings; Qwen3-VL adds the others after its first blocks.
        grid: (3,) patches in time, height and width, for models that give an image's tokens 3D positions.
        is_listed: The model takes a list of images' features, and not one tensor.
    """

    values: Tensor
    grid: Tensor | None
    is_listed: bool


def probe_image() -> Image.Image:
    return probe_images()[0]


def run_tower(body: Any, processor: Processor, images: Sequence[Image.Image]) -> list[Features]:
    """The features of each image, by one call of the backbone `body`'s tower."""
    accepted = inspect.signature(body.get_image_features).parameters
    embeddings = body.get_input_embeddings().weight
    inputs = {name: tensor for name, tensor in processor.pixel_inputs(images).items() if name in accepted}
    on_device = {
        name: tensor.to(embeddings.device, embeddings.dtype if tensor.is_floating_point() else None)
        for name, tensor in inputs.items()
    }
    output = body.get_image_features(**on_device, return_dict=True)
    layers = [output.pooler_output, *(getattr(output, "deepstack_features", None) or ())]
    values = torch.stack([torch.cat([part.reshape(-1, part.shape[-1]) for part in layer]) for layer in layers])
    counts = [processor.num_tokens(pixels) for pixels in images]
    processor.check_count(sum(counts), values.shape[1])
    grids = inputs[GRID] if GRID in inputs and hasattr(body, "get_rope_index") else [None] * len(images)
    is_listed = not isinstance(output.pooler_output, Tensor)
    return [Features(part, grid, is_listed) for part, grid in zip(values.split(counts, 1), grids, strict=True)]


class FeatureCache:
    """The most recently used features, by tower and image."""

    def __init__(self, max_bytes: int):
        self.max_bytes = max_bytes
        self.num_bytes = 0
        self._entries: OrderedDict[tuple[str, ImageRef], Features] = OrderedDict()

    def get(self, tower: str, image: ImageRef) -> Features | None:
        if (tower, image) not in self._entries:
            return None
        self._entries.move_to_end((tower, image))
        return self._entries[tower, image]

    def put(self, tower: str, image: ImageRef, features: Features) -> None:
        self._entries[tower, image] = features._replace(values=features.values.cpu())
        self.num_bytes += features.values.nbytes
        while self.num_bytes > self.max_bytes:
            _, oldest = self._entries.popitem(last=False)
            self.num_bytes -= oldest.values.nbytes


CACHE = FeatureCache(CACHE_BYTES)  # one for all models of a process


class FrozenTower:
    """Features of a tower whose weights never change.

    Each image is computed alone, so its features do not depend on the batch or on what is cached. Models share cache
    entries if their towers give the same bits for a probe image, as a policy and its reference usually do.
    """

    def __init__(self, processor: Processor):
        self.processor = processor
        self._key: str | None = None

    def has_all(self, images: Images) -> bool:
        """Whether `features` needs no weights for these images."""
        return all(self._key is not None and CACHE.get(self._key, image) is not None for image in images)

    def features(self, body: Any, images: Images) -> list[Features]:
        """The features of each image, on any device."""
        if not images:
            return []
        if self._key is None:
            probed = self._compute(body, probe_image()).values
            content = probed.float().cpu().numpy().tobytes()
            self._key = f"{self.processor.digest} {probed.dtype} {blake2b(content).hexdigest()}"
        found = {image: cached for image in images if (cached := CACHE.get(self._key, image)) is not None}
        for image in images:
            if image not in found:
                found[image] = self._compute(body, load_image(image))
                CACHE.put(self._key, image, found[image])
        return [found[image] for image in images]

    @torch.no_grad()
    def _compute(self, body: Any, pixels: Image.Image) -> Features:
        was_training = body.training
        body.eval()
        try:
            return run_tower(body, self.processor, [pixels])[0]
        finally:
            body.train(was_training)
