"""Turn what a row gives for an image (a path, bytes, a data URI or a URL) into a reference to a file."""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from urllib.parse import unquote

from rlhf_cli.data.images import BadImage, ImageRef, digest_of, open_image
from rlhf_cli.schema import SourceConfig

# The keys under which an object holds its image, in the layouts of datasets, verl, transformers, OpenAI, Anthropic,
# Gemini and Bedrock. Bytes come first: the `path` beside them is only their former name.
SOURCE_KEYS = (
    *("bytes", "base64", "data", "image", "path", "url", "image_url", "source", "value", "content"),
    *("inlineData", "inline_data", "fileData", "file_data", "fileUri", "file_uri", "s3Location", "uri"),
)
EXTENSION = re.compile(r"\.(a?png|jpe?g|jfif|gif|webp|bmp|tiff?|avif|p[bgnp]m|hei[cf]|svg|eps)\s*$", re.IGNORECASE)
BASE64_STARTS = ("iVBORw0KGgo", "/9j/", "R0lGOD", "UklGR")  # of PNG, JPEG, GIF and WebP
URL = re.compile(r"(?!file:)[a-z][a-z0-9+]+://", re.IGNORECASE)


def image_source(value: Any) -> str | bytes | None:
    """Return the path, URL or content that a cell or a content part holds, at any depth."""
    if isinstance(value, Mapping):
        return next((found for key in SOURCE_KEYS if (found := image_source(value.get(key)))), None)
    if isinstance(value, str):
        return value.strip() or None
    return value if isinstance(value, bytes) and value else None


class ImageFiles:
    """Finds the images of one pass over the data."""

    def __init__(self, data: SourceConfig):
        self._data = data

    def is_image(self, source: str | bytes, folder: Path) -> bool:
        """Whether the value of a column is meant as an image. It could also name a container image, for example."""
        if isinstance(source, bytes) or source.startswith(("data:image/", "file:", "http:", "https:", *BASE64_STARTS)):
            return True
        return bool(EXTENSION.search(source)) or os.path.isfile(self._path(source, folder))

    def find(self, source: str | bytes, folder: Path) -> ImageRef:
        """Return the reference to an image whose header is valid. Raises BadImage.

        Args:
            folder: That of the data file.
        """
        if isinstance(source, bytes) or source.startswith(("data:", *BASE64_STARTS)) or URL.match(source):
            raise BadImage("an image that is not a file", "save it, and give its path")
        return self._local(self._path(source, folder))

    def _path(self, source: str, folder: Path) -> str:
        if source.startswith("file:"):
            source = re.sub(r"^file:(//(localhost)?)?", "", source)
        root = os.path.expanduser(self._data.image_dir or folder)
        spellings = dict.fromkeys((source, source.replace("\\", "/"), unquote(source)))
        paths = [str(Path(root, os.path.expanduser(spelling)).absolute()) for spelling in spellings]
        return next((path for path in paths if os.path.exists(path)), paths[0]) if len(paths) > 1 else paths[0]

    def _local(self, path: str) -> ImageRef:
        try:
            if not stat.S_ISREG(os.stat(path).st_mode):
                raise BadImage("a missing image", f"{path} is not a regular file")
            content = Path(path).read_bytes()
        except (OSError, ValueError) as error:
            problem = error.strerror if isinstance(error, OSError) else error
            advice = "relative paths start at the data file's folder, or at data.image_dir"
            raise BadImage("a missing image", f"{path:.300}: {problem} ({advice})") from None
        self._check_size(open_image(content, path).size, path)
        return ImageRef(digest_of(content), path)

    def _check_size(self, size: tuple[int, int], name: str) -> None:
        limit = self._data.max_image_megapixels
        if size[0] * size[1] > limit * 1e6:
            detail = f"{name} has {size[0]} x {size[1]} pixels, more than data.max_image_megapixels={limit:g}"
            raise BadImage("an oversized image", detail)
