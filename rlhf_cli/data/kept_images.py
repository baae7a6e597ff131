"""The images that the rows of result files refer to, and a run's own copies of them."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable
from functools import cache
from pathlib import Path
from typing import Any

from rlhf_cli.common.files import sync
from rlhf_cli.common.presence import is_file
from rlhf_cli.data.images import ImagePath, ImageRef, digest_of, image_bytes
from rlhf_cli.data.parse.media_mentions import with_ignored_media
from rlhf_cli.data.shown_images import join_marked
from rlhf_cli.errors import DataError

IMAGES = "images"  # a folder of the run directory, and the column with the paths of a row's images
MESSAGE_COLUMNS = ("prompt", "prompt_messages", "response")  # the tool results in a response may have images
DIGEST = re.compile(r"[0-9a-f]{32}")

Row = dict[str, Any]


def image_paths(value: Any) -> list[str]:
    """The paths in a column with messages as `Message.as_dict` writes them. Any other value has none."""
    messages = value if isinstance(value, list) else []
    return [part["path"] for message in messages for part in _parts(message) if is_image_part(part)]


def is_image_part(part: Any) -> bool:
    return isinstance(part, dict) and part.get("type") == "image" and isinstance(part.get("path"), str)


def with_paths(value: Any, change: Callable[[str], str]) -> Any:
    """A column with messages, with each image's path changed. A value without images is returned as it is."""
    if not image_paths(value):
        return value

    def changed(message: Row) -> Row:
        parts = [part | {"path": change(part["path"])} if is_image_part(part) else part for part in message["content"]]
        return message | {"content": parts}

    return [changed(message) if _parts(message) else message for message in value]


def with_text(value: Any, mark: Callable[[str], str] | None = None) -> Any:
    """A column with messages, with a text for each path in the place of its image, or without the images."""
    if not image_paths(value):
        return value

    def content(message: Row) -> str:
        parts = [part for part in message["content"] if isinstance(part, dict)]
        if mark is None:
            return "".join(str(part.get("text", "")) for part in parts)
        return join_marked([mark(part["path"]) if is_image_part(part) else str(part.get("text", "")) for part in parts])

    return [message | {"content": content(message)} if _parts(message) else message for message in value]


def with_kept_images(rows: Iterable[Row], run_dir: Path) -> list[Row]:
    """Rows for a result file, which stay readable when the cache or an earlier run is deleted.

    An image file that is named by its digest was extracted from a dataset or copied by a run. It gets a copy in
    run_dir/images. The user's own files are referred to where they are.

    Raises:
        DataError: Such a file is gone.
    """

    @cache
    def keep(path: str) -> str:
        file = Path(path)
        if not DIGEST.fullmatch(file.stem):
            return path
        image = ImageRef(file.stem, path)
        if not is_file(copy_path(image, run_dir)) and digest_of(_read(file)) != image.digest:
            return path  # a user's file that is named by another kind of hash
        return keep_image(image, run_dir, may_link=True).path

    def kept(name: str, value: Any) -> Any:
        if name == IMAGES and isinstance(value, list):
            return [keep(path) if isinstance(path, str) and os.path.isabs(path) else path for path in value]
        return with_paths(with_ignored_media(value), keep) if name in MESSAGE_COLUMNS else from_data(value)

    def from_data(value: Any) -> Any:
        if isinstance(value, dict):
            return {name: from_data(entry) for name, entry in value.items()}
        if isinstance(value, list) and value and not isinstance(value[0], int | float):
            return [from_data(entry) for entry in value]
        return keep(str(value)) if isinstance(value, ImagePath) else value

    return [{name: kept(name, value) for name, value in row.items()} for row in rows]


def copy_path(image: ImageRef, run_dir: Path) -> Path:
    return run_dir.absolute() / IMAGES / f"{image.digest}{Path(image.path).suffix.lower()}"


def keep_image(image: ImageRef, run_dir: Path, may_link: bool = False) -> ImageRef:
    """The run's copy of an image, which is made if it is missing. Several ranks may ask at once. Raises DataError.

    Args:
        may_link: Nobody edits the file, so a hard link is as good as a copy.
    """
    path = copy_path(image, run_dir)
    if not is_file(path):
        path.parent.mkdir(parents=True, exist_ok=True)
        if not (may_link and _link(image.path, path)):
            aside = path.with_name(f".{path.name}.{os.urandom(4).hex()}.tmp")
            aside.write_bytes(image_bytes(image))
            sync(aside)
            os.replace(aside, path)
    return ImageRef(image.digest, str(path))


def _link(source: str, target: Path) -> bool:
    try:
        os.link(os.path.realpath(source), target)
    except OSError:  # another file system, or one without links
        return False
    return True


def _read(file: Path) -> bytes:
    try:
        return file.read_bytes()
    except OSError as error:
        raise DataError(
            f"{file}: the image cannot be read ({error.strerror}); it must stay in place during the run. If the cache"
            " was deleted, run the same command again"
        ) from error


def _parts(message: Any) -> list[Any]:
    content = message.get("content") if isinstance(message, dict) else None
    return content if isinstance(content, list) else []
