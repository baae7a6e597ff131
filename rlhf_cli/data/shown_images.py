"""Images for readers other than a model: marks in text, data URIs for servers, and thumbnails for pages."""

from __future__ import annotations

import base64
import io
import re
from collections.abc import Callable, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any

from PIL import Image

from rlhf_cli.data.images import ImageRef, image_bytes, load_image, open_image
from rlhf_cli.data.rows import Message, plain_prompt

JPEG_QUALITY = 95
THUMBNAIL_QUALITY = 80
# Metadata that neither changes how a file looks nor says anything about its origin.
PLAIN_INFO = {"dpi", "jfif", "jfif_density", "jfif_unit", "jfif_version", "progression", "progressive"}
NAME_CHARS = 24
NAME_MARK = re.compile(r"\[image: [^\]\n]+\]")


def name_mark(path: str) -> str:
    """The text that stands for an image file in tables.

    >>> name_mark("/data/cat.png")
    '[image: cat.png]'
    """
    name = Path(path).name
    if len(name) > NAME_CHARS:
        name = f"{name[: NAME_CHARS // 2]}…{name[-NAME_CHARS // 2 :]}"
    return f"[image: {name}]"


def with_marks(messages: Sequence[Message], mark: Callable[[ImageRef], str]) -> tuple[Message, ...]:
    """The messages with a text in the place of each image."""

    def marked(message: Message) -> Message:
        content = join_marked([part if isinstance(part, str) else mark(part) for part in message.parts])
        return message._replace(content=content, images=())

    return tuple(marked(message) if message.images else message for message in messages)


def join_marked(parts: Sequence[str]) -> str:
    """Texts and marks as one string, with a space between two that would touch."""
    text = ""
    for part in parts:
        text += f" {part}" if text[-1:].strip() and part[:1].strip() else part
    return text


def shown_prompt(prompt: Sequence[Message]) -> str:
    """`plain_prompt` with the name of each image where it stands."""
    return plain_prompt(with_marks(prompt, lambda image: name_mark(image.path)))


def prompt_end(shown: str, num_chars: int) -> str:
    """The end of a `shown_prompt` for a table. The marks of earlier images stay in front of it.

    >>> prompt_end("[image: cat.png] Look closely. What is it?", 11)
    '[image: cat.png]…What is it?'
    """
    if len(shown) <= num_chars:
        return shown
    earlier = [mark for mark in NAME_MARK.finditer(shown) if mark.start() < len(shown) - num_chars]
    start = max([len(shown) - num_chars, *(mark.end() for mark in earlier)])
    return " ".join(mark[0] for mark in earlier) + "…" + shown[start:]


def upright_file(image: ImageRef) -> tuple[str, bytes]:
    """The media type and content of a PNG or JPEG file with the pixels of `load_image`. Raises DataError.

    A file that holds them as they are is not encoded again. EXIF data, which may give a location, is never included.
    """
    pixels = load_image(image)
    content = image_bytes(image)
    stored = open_image(content, image.path)
    if stored.mode == "RGB" and stored.format in ("PNG", "JPEG") and {*stored.info, *pixels.info} <= PLAIN_INFO:
        return Image.MIME[stored.format], content
    if stored.format in ("JPEG", "MPO"):  # as PNG, a photograph would exceed the size limits of servers
        return "image/jpeg", _encoded(pixels, "JPEG", quality=JPEG_QUALITY, subsampling=0)
    return "image/png", _encoded(pixels, "PNG")


@lru_cache(maxsize=32)  # the responses to a prompt are sent one after another
def data_uri(image: ImageRef) -> str:
    """`upright_file` as a data URI. Raises DataError."""
    return _as_uri(*upright_file(image))


def thumbnail_uri(image: ImageRef, longest_edge: int) -> str:
    """A small JPEG of the image as a data URI. Raises DataError."""
    pixels = load_image(image)
    pixels.thumbnail((longest_edge, longest_edge))
    return _as_uri("image/jpeg", _encoded(pixels, "JPEG", quality=THUMBNAIL_QUALITY))


def _encoded(pixels: Image.Image, format: str, **settings: Any) -> bytes:
    pixels.info.clear()  # a color profile or comment of the original
    file = io.BytesIO()
    pixels.save(file, format, **settings)
    return file.getvalue()


def _as_uri(media_type: str, content: bytes) -> str:
    return f"data:{media_type};base64,{base64.b64encode(content).decode()}"
