"""The images of prompts in the report: which rows have the same ones, and thumbnails to embed."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from PIL import Image

from rlhf_cli.data.images import image_ref
from rlhf_cli.data.kept_images import DIGEST, IMAGES, image_paths
from rlhf_cli.data.shown_images import name_mark, thumbnail_uri
from rlhf_cli.errors import DataError

LONGEST_EDGE = 192  # pixels; a photograph then takes about 10 KB
MAX_PAGE_BYTES = 2 << 20  # of all thumbnails together
MAX_PER_PROMPT = 8
UNREADABLE = (OSError, ValueError, SyntaxError, DataError, Image.DecompressionBombError)


def row_images(row: dict[str, Any], run_dir: Path) -> list[str]:
    """The paths of the images of a row's prompt. The run's own copies are found even if it was moved."""
    paths = image_paths(row.get("prompt_messages")) or image_paths(row.get("prompt"))
    if not paths and isinstance(row.get(IMAGES), list):
        paths = [path for path in row[IMAGES] if isinstance(path, str) and Path(path).is_absolute()]
    copies = [run_dir / IMAGES / Path(path).name for path in paths]
    return [
        str(copy) if DIGEST.fullmatch(copy.stem) and copy.is_file() else path
        for path, copy in zip(paths, copies, strict=True)
    ]


def image_key(path: str) -> str:
    """Equal for a file of the user in all runs, and for the copies that several runs have of an image."""
    stem = Path(path).stem
    return stem if DIGEST.fullmatch(stem) else path


class Thumbnail(NamedTuple):
    """An image on the page. `uri` is None if only the caption is shown, which then says why."""

    uri: str | None
    caption: str


class Thumbnails:
    """Makes the thumbnails of one page, until their total size reaches MAX_PAGE_BYTES."""

    def __init__(self) -> None:
        self.bytes_left = MAX_PAGE_BYTES

    def __call__(self, paths: Sequence[str]) -> list[Thumbnail]:
        shown = [self._thumbnail(path) for path in paths[:MAX_PER_PROMPT]]
        if len(paths) > MAX_PER_PROMPT:
            shown.append(Thumbnail(None, f"and {len(paths) - MAX_PER_PROMPT} more"))
        return shown

    def _thumbnail(self, path: str) -> Thumbnail:
        mark = name_mark(path)
        if self.bytes_left <= 0:
            return Thumbnail(None, f"{mark} is omitted to keep the page small")
        try:
            if not Path(path).is_file():
                return Thumbnail(None, f"{mark} no longer exists")
            uri = thumbnail_uri(image_ref(path), LONGEST_EDGE)
        except UNREADABLE:
            return Thumbnail(None, f"{mark} cannot be read")
        self.bytes_left -= len(uri)
        return Thumbnail(uri, mark)
