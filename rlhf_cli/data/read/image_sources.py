"""Recognize the values with which data refers to an image, without looking at any file."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

# The keys under which an object holds its image, in the layouts of datasets, verl, transformers, OpenAI, Anthropic,
# Gemini and Bedrock. Bytes come first: the `path` beside them is only their former name.
SOURCE_KEYS = (
    *("bytes", "base64", "data", "image", "path", "url", "image_url", "source", "value", "content"),
    *("inlineData", "inline_data", "fileData", "file_data", "fileUri", "file_uri", "s3Location", "uri"),
)
EXTENSION = re.compile(
    r"\.(a?png|jpe?g|jfif|gif|webp|bmp|tiff?|avif|p[bgnp]m|hei[cf]|svg|eps)(?![\w.:/-])", re.IGNORECASE
)
BASE64 = re.compile(r"(iVBORw0KGgo|/9j/|R0lGOD|UklGR)[\w+/=\s-]{32,}$")  # PNG, JPEG, GIF or WebP
# What a table holds in place of an image: the text that Python prints for it, or Excel's for a picture in a cell.
AS_TEXT = re.compile(r"""\[?(<PIL\.|\{'bytes': b['"]|b['"]\\x(89PNG|ff\\xd8))|#VALUE!$""")
OTHER_EXTENSION = re.compile(r"\.(mp[34]|m4[av]|avi|mov|mkv|webm|mpe?g|gif|wav|flac|ogg|opus|aac|jpe?g|png)$", re.I)
MEDIA_MARKS = ("array", "mimeType", "mime_type", "s3Location")  # keys of the objects of datasets, Gemini and Bedrock
WEB = re.compile(r"https?://", re.IGNORECASE)


def image_source(value: Any) -> str | bytes | None:
    """Return the path, URL or content that a cell or a content part holds, at any depth."""
    if isinstance(value, Mapping):
        return next((found for key in SOURCE_KEYS if (found := image_source(value.get(key)))), None)
    if isinstance(value, str):
        return value.strip() or None
    return value if isinstance(value, bytes) and value else None


def looks_like_image(source: str | bytes) -> bool:
    """Whether a value is meant as an image, wherever its data file is."""
    if isinstance(source, bytes) or source.startswith(("data:", "file:/")):
        return True
    return bool(WEB.match(source) or BASE64.match(source) or AS_TEXT.match(source) or EXTENSION.search(source))


def looks_like_video_or_audio(entry: Any) -> bool:
    if isinstance(entry, list):  # the frames of a video
        return any(map(looks_like_video_or_audio, entry))
    if isinstance(entry, dict):
        return any(key == "array" or looks_like_video_or_audio(value) for key, value in entry.items())
    if isinstance(entry, str):
        return entry.startswith(("data:", "http:", "https:")) or bool(OTHER_EXTENSION.search(entry.strip()))
    return isinstance(entry, bytes)


def looks_like_media(value: Any) -> bool:
    """Whether a value has an image, a video or audio at any depth, wherever its data file is."""
    if isinstance(value, list):
        return any(map(looks_like_media, value))
    if isinstance(value, dict):
        return any(value.get(key) for key in MEDIA_MARKS) or looks_like_media([*value.values()])
    if not (isinstance(value, str | bytes) and value):
        return False
    return looks_like_image(value) or looks_like_video_or_audio(value)
