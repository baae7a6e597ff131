"""References to image files, and their pixels.

Rows, token caches and requests hold references. Pixels are read when a model needs them.
"""

from __future__ import annotations

import io
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from hashlib import blake2b
from pathlib import Path
from typing import Any, BinaryIO, Protocol

from PIL import ExifTags, Image, UnidentifiedImageError

from rlhf_cli.errors import DataError

PLACEHOLDER = "<image>"  # marks the place of an image in the text of a row, whatever the model
# Raster formats only: pillow would hand EPS to Ghostscript.
FORMATS = ("PNG", "JPEG", "WEBP", "GIF", "BMP", "TIFF", "AVIF", "PPM")
DECODER_ERRORS = (OSError, ValueError, SyntaxError, EOFError, TypeError, LookupError, RuntimeError, struct.error)
TURNS = {  # by EXIF orientation
    2: Image.Transpose.FLIP_LEFT_RIGHT,
    3: Image.Transpose.ROTATE_180,
    4: Image.Transpose.FLIP_TOP_BOTTOM,
    5: Image.Transpose.TRANSPOSE,
    6: Image.Transpose.ROTATE_270,
    7: Image.Transpose.TRANSVERSE,
    8: Image.Transpose.ROTATE_90,
}


class BadImage(Exception):
    """The arguments are a reason that can be counted, such as "a corrupt image", and the details."""


@dataclass(frozen=True)
class ImageRef:
    """An image file. It is identified by the digest of its bytes, wherever it is stored; `path` is absolute."""

    digest: str
    path: str = field(compare=False, repr=False)


Images = tuple[ImageRef, ...]


class ImagePath(str):
    """The absolute path of an image among the columns of a row. Digests take `image` in its place."""

    image: ImageRef

    def __new__(cls, image: ImageRef) -> ImagePath:
        path = super().__new__(cls, image.path)
        path.image = image
        return path

    def __getnewargs__(self) -> tuple[Any, ...]:
        return (self.image,)


def without_paths(value: Any) -> Any:
    """Return a value, such as the columns of a row, with the digest of each image in place of its path."""
    if isinstance(value, dict):
        return {key: without_paths(item) for key, item in value.items()}
    if isinstance(value, list):
        return [without_paths(item) for item in value]
    return value.image.digest if isinstance(value, ImagePath) else value


class ImageTokens(Protocol):
    """How a model writes images as tokens; see models/vision. Members raise ModelError if it cannot read images."""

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
            " every node needs it. Embedded images are extracted to data.cache_dir, which the nodes must share"
        ) from error
    if digest_of(content) != image.digest:
        raise DataError(f"{image.path}: the image has changed since the data was read; restore it, or start a new run")
    return content


def load_image(image: ImageRef) -> Image.Image:
    """The upright RGB pixels of an image, on white where it is transparent. Raises DataError."""
    try:
        return decode_image(image_bytes(image), image.path)
    except BadImage as error:
        raise DataError(": ".join(error.args)) from None


def open_image(content: bytes | BinaryIO, name: str) -> Image.Image:
    """Read only the header. Raises BadImage."""
    Image.init()
    file = io.BytesIO(content) if isinstance(content, bytes) else content
    with _decoding(name):
        return Image.open(file, formats=[kind for kind in FORMATS if kind in Image.OPEN])


def decode_image(content: bytes, name: str) -> Image.Image:
    """`load_image` for the bytes of a file; of an animation, the first frame. Raises BadImage."""
    pixels = open_image(content, name)
    with _decoding(name):
        pixels.load()
        pixels = _in_8_bits(_upright(pixels))
        if not pixels.has_transparency_data:
            return pixels.convert("RGB")
        return Image.alpha_composite(Image.new("RGBA", pixels.size, "white"), pixels.convert("RGBA")).convert("RGB")


@contextmanager
def _decoding(name: str) -> Iterator[None]:
    """Pillow's own pixel limit is lifted, since data.max_image_megapixels is checked when the row is read."""
    limit = Image.MAX_IMAGE_PIXELS
    Image.MAX_IMAGE_PIXELS = None
    try:
        yield
    except UnidentifiedImageError:
        raise BadImage("an image of an unknown format", f"{name} is none of {', '.join(FORMATS)}") from None
    except DECODER_ERRORS as error:
        raise BadImage("a corrupt image", f"{name}: {error}") from None
    finally:
        Image.MAX_IMAGE_PIXELS = limit


def _upright(pixels: Image.Image) -> Image.Image:
    """Unlike `ImageOps.exif_transpose`, this tolerates corrupt EXIF data, as image viewers do."""
    try:
        turn = TURNS.get(pixels.getexif().get(ExifTags.Base.Orientation, 1))
    except DECODER_ERRORS:
        return pixels
    return pixels if turn is None else pixels.transpose(turn)


def _in_8_bits(pixels: Image.Image) -> Image.Image:
    """Scale 16-bit and floating-point gray, which `convert` would clip."""
    if not pixels.mode.startswith(("I", "F")):
        return pixels
    import numpy as np  # the command line imports this module and must start fast

    values = np.nan_to_num(np.asarray(pixels, np.float32))
    white = 65535
    if pixels.mode == "F":  # it has no fixed range
        white = next((level for level in (1, 255) if values.max() <= level), white)
    gray = Image.fromarray((values * (255 / white)).round().clip(0, 255).astype(np.uint8))
    if "transparency" in pixels.info:
        gray.putalpha(Image.fromarray(values != pixels.info["transparency"]).convert("L"))
    return gray
