"""Images that a user attaches to a message in `rlhf chat`."""

from __future__ import annotations

import os
import shlex
from contextlib import closing, suppress
from pathlib import Path

from rlhf_cli.data.images import BadImage, ImageRef, Images, load_image
from rlhf_cli.data.read.image_files import ImageFiles, expand_home
from rlhf_cli.data.rows import Message, PlacedImage
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import SourceConfig


def user_message(text: str, images: Images) -> Message:
    """The images come before the text, as in a row with a column of images."""
    return Message("user", text, images=tuple(PlacedImage(0, image) for image in images))


def typed_path(text: str) -> str:
    """The path after /image. A terminal quotes or escapes the spaces of a file that is dropped on it."""
    if not text:
        raise DataError("/image needs the path of an image file, as in /image cat.png")
    with suppress(ValueError):
        if not os.path.exists(text) and len(words := shlex.split(text)) == 1:
            return words[0]
    return text


def read_image(path: str) -> ImageRef:
    """Raises DataError unless the file is a valid image."""
    file = os.path.abspath(expand_home(path))
    if not os.path.isfile(file):
        raise DataError(f"{path}: no such image file; give one path for each /image")
    try:
        with closing(ImageFiles(SourceConfig())) as files:
            image = files.find(file, Path())
    except BadImage as error:
        raise DataError(": ".join(error.args)) from None
    load_image(image)
    return image
