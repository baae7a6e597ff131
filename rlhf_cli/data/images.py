"""References to image files, and their pixels.

Rows, token caches and requests hold references. Pixels are read when a model needs them.
"""

from __future__ import annotations

import io
from dataclasses import dataclass, field
from hashlib import blake2b
from pathlib import Path
from typing import Protocol

from PIL import Image, ImageOps

from rlhf_cli.errors import DataError


@dataclass(frozen=True)
class ImageRef:
    """An image file. It is identified by the digest of its bytes, wherever it is stored; `path` is absolute."""

    digest: str
    path: str = field(compare=False, repr=False)


Images = tuple[ImageRef, ...]


class ImageTokens(Protocol):
    """How a model writes images as tokens (models/processor.py). Members raise ModelError if it cannot read images."""

    @property
    def placeholder(self) -> str:
        """The text that the chat template writes for an image."""

    @property
    def token_id(self) -> int:
        """The token at whose positions the model reads image features."""

    @property
    def digest(self) -> str:
        """Identifies the settings that determine tokens and pixels."""

    def reserved_ids(self) -> tuple[int, ...]:
        """The tokens that stand for image, video or audio features. Empty for a model that cannot read images."""

    def expansion(self, pixels: Image.Image) -> str:
        """The text that replaces the placeholder before it is tokenized."""


def digest_of(content: bytes) -> str:
    return blake2b(content, digest_size=16).hexdigest()


def image_ref(path: Path | str) -> ImageRef:
    """The reference to a file as it is now. Raises OSError."""
    path = Path(path).absolute()
    return ImageRef(digest_of(path.read_bytes()), str(path))


def image_bytes(image: ImageRef) -> bytes:
    """The content of the file. Raises DataError if it is gone or has changed."""
    try:
        content = Path(image.path).read_bytes()
    except OSError as error:
        raise DataError(
            f"{image.path}: the image cannot be read ({error.strerror}); it must stay in place during the run, and"
            " every node needs it"
        ) from error
    if digest_of(content) != image.digest:
        raise DataError(f"{image.path}: the image has changed since the data was read; restore it, or start a new run")
    return content


def load_image(image: ImageRef) -> Image.Image:
    """The upright RGB pixels of an image, on white where it is transparent. Raises DataError as `image_bytes`."""
    pixels = ImageOps.exif_transpose(Image.open(io.BytesIO(image_bytes(image))))
    if not pixels.has_transparency_data:
        return pixels.convert("RGB")
    return Image.alpha_composite(Image.new("RGBA", pixels.size, "white"), pixels.convert("RGBA")).convert("RGB")
