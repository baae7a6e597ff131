"""The images of scored texts as arguments of a reward function."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import Any

from rlhf_cli.data.images import load_image
from rlhf_cli.data.rows import original_row
from rlhf_cli.reward.function.conventions import IMAGE_ARGUMENTS, Parameters
from rlhf_cli.reward.source import ScoredText


class ImageArguments:
    """For one call of a function. Each distinct image is decoded once, when the first argument needs it."""

    def __init__(self, texts: Sequence[ScoredText]):
        self.texts = texts
        self._load = cache(load_image)

    def columns(self, parameters: Parameters) -> dict[str, list[Any]]:
        """Those of `images` and `image` that the function takes, with a value for each text.

        `images` is a list. `image` is one image, None without any, and a list for several; **kwargs gets it only if
        the data has such a column.
        """
        names = [name for name in IMAGE_ARGUMENTS if name in parameters.by_name]
        if parameters.takes_kwargs:
            has_column = any("image" in original_row(text.columns) for text in self.texts)
            names += IMAGE_ARGUMENTS if has_column else ["images"]
        if not names:
            return {}
        lists = [[self._load(image) for image in text.images] for text in self.texts]
        values: dict[str, list[Any]] = {
            "images": lists,
            "image": [images[0] if len(images) == 1 else images or None for images in lists],
        }
        return {name: values[name] for name in names}

    def prompts(self) -> list[list[dict[str, Any]]]:
        """The prompts as TRL passes those of a dataset with images: every content is a list of typed parts."""
        return [self._prompt(text) for text in self.texts]

    def _prompt(self, text: ScoredText) -> list[dict[str, Any]]:
        if isinstance(text.prompt, str):
            return [{"role": "user", "content": [self._part(text.prompt)]}]
        return [
            message.as_dict() | {"content": [self._part(part) for part in message.parts or [""]]}
            for message in text.prompt
        ]

    def _part(self, part: Any) -> dict[str, Any]:
        if isinstance(part, str):
            return {"type": "text", "text": part}
        return {"type": "image", "image": self._load(part)}
