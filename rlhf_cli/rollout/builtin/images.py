"""The images of the prompts that a decoder is about to read."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from rlhf_cli.data.images import Images
from rlhf_cli.models.vision.features import Features
from rlhf_cli.models.vision.inputs import vision_of


class PromptImages:
    """Prompts are named by their index. `images` may be empty if no prompt has any."""

    def __init__(self, model: nn.Module, prompts: Sequence[np.ndarray], images: Sequence[Images]):
        self.model = model
        self.vision = vision_of(model)
        self.prompts = prompts
        self.images = images or [()] * len(prompts)
        assert self.vision is not None or not any(self.images), "images were given to a model without enable_images"
        self._shifts: dict[int, int] = {}

    def inputs(self, numbers: Iterable[int], input_ids: Tensor, position_ids: Tensor) -> dict[str, Any]:
        """`Vision.inputs` for a batch that has these prompts from their first token on."""
        if self.vision is None:
            return {}
        numbers = list(numbers)
        features = self.vision.features(self.model, tuple(image for i in numbers for image in self.images[i]))
        start = 0
        for i in numbers:
            self._note_shift(i, features[start : start + len(self.images[i])])
            start += len(self.images[i])
        return self.vision.inputs(self.model, input_ids, position_ids, features)

    def shift(self, number: int) -> int:
        """`Vision.position_shift` of a prompt."""
        if self.vision is not None and number not in self._shifts:
            self._note_shift(number, self.vision.features(self.model, self.images[number]))
        return self._shifts.get(number, 0)

    def _note_shift(self, number: int, features: Sequence[Features]) -> None:
        assert self.vision is not None
        self._shifts[number] = self.vision.position_shift(self.model, torch.tensor(self.prompts[number]), features)
