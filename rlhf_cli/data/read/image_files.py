"""Turn what a row gives for an image (a path, bytes, a data URI or a URL) into a reference to a file."""

from __future__ import annotations

import base64
import json
import os
import re
import stat
import unicodedata
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import unquote

from rlhf_cli.data.images import BadImage, ImageRef, digest_of, open_image
from rlhf_cli.data.prepare.cache import image_store
from rlhf_cli.data.read.image_sources import AS_TEXT, BASE64, EXTENSION, WEB, looks_like_image
from rlhf_cli.data.read.image_urls import download_image, shown_url
from rlhf_cli.data.read.known_images import ImageFacts, KnownImages
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import SourceConfig

URL = re.compile(r"(?!file:)[a-z][a-z0-9+]+://", re.IGNORECASE)
RUN_COPY = re.compile(r"^/.*/(images/[0-9a-f]{32}\.\w+)$")  # see data/kept_images.py
MISSING = "a missing image"
EMBEDDED = "the embedded image"


class ImageFiles:
    """Finds the images of one pass over the data. Images that are not files are extracted to the cache."""

    def __init__(self, data: SourceConfig):
        self._data = data
        self.is_column_named = "images" in data.columns
        self._store = image_store(data).absolute()
        self._known = KnownImages(self._store / "known.sqlite")

    def close(self) -> None:
        self._known.close()

    def is_image(self, source: str | bytes, folder: Path) -> bool:
        """Whether the value of a column is meant as an image. It could also name a container image, for example."""
        return looks_like_image(source) or os.path.isfile(self._path(str(source), folder))

    def holds_image(self, value: Any, folder: Path) -> bool:
        """Whether a value has bytes or the path of an existing image file, at any depth and under any key."""
        if isinstance(value, dict):
            return isinstance(value.get("bytes"), list) or self.holds_image(list(value.values()), folder)
        if isinstance(value, list):
            return any(self.holds_image(entry, folder) for entry in value)
        if isinstance(value, str):
            return bool(EXTENSION.search(value)) and os.path.isfile(self._path(value, folder))
        return isinstance(value, bytes)

    def find(self, source: str | bytes, folder: Path) -> ImageRef:
        """Return the reference to an image whose header is valid.

        Args:
            folder: That of the data file.

        Raises:
            BadImage: The row cannot be used.
            DataError: The cache cannot be written, or the image is at a URL without `data.image_urls`.
        """
        if isinstance(source, bytes):
            return self._extracted(source, EMBEDDED)
        if source.startswith("data:") or BASE64.match(source):
            return self._extracted(_from_base64(source), EMBEDDED)
        if AS_TEXT.match(source):
            raise BadImage("an image that was saved as text", f"got {source!r:.60}; give the path of its file instead")
        if WEB.match(source):
            return self._downloaded(source)
        if URL.match(source):
            raise BadImage("an image at an unsupported URL", f"{shown_url(source)}: copy it, and give its path")
        path = self._path(source, folder)
        facts = self._facts(path)
        self._check_size(facts.width, facts.height, path)
        return ImageRef(facts.digest, path)

    def _path(self, source: str, folder: Path) -> str:
        source = re.sub(r"^file:(//(localhost)?)?", "", source)
        root = os.path.expanduser(self._data.image_dir or folder)
        written = (source, source.replace("\\", "/"), unquote(source))
        normalized = (unicodedata.normalize(form, name) for name in written for form in ("NFC", "NFD"))  # macOS
        spellings = dict.fromkeys((*written, *normalized))
        paths = [str(Path(root, expand_home(spelling)).absolute()) for spelling in spellings]
        if copy := RUN_COPY.search(source):  # the run may have been moved; its rows are up to two folders deep
            home = folder.absolute()
            paths += [str(run_dir / copy[1]) for run_dir in (home, *home.parents[:2])]
        return next((path for path in paths if os.path.exists(path)), paths[0]) if len(paths) > 1 else paths[0]

    def _facts(self, path: str) -> ImageFacts:
        try:
            status = os.stat(path)
            if not stat.S_ISREG(status.st_mode):
                raise BadImage(MISSING, f"{path} is not a regular file")
            if facts := self._known.get(path, status):
                return facts
            with open(path, "rb") as file:
                size = open_image(file, path).size  # first, since the file may be a huge one of another kind
                file.seek(0)
                facts = ImageFacts(digest_of(file.read()), *size)
        except (OSError, ValueError) as error:
            problem = error.strerror if isinstance(error, OSError) else error
            advice = "relative paths start at the data file's folder, or at data.image_dir"
            raise BadImage(MISSING, f"{path:.300}: {problem} ({advice})") from None
        self._known.add(path, status, facts)
        return facts

    def _check_size(self, width: int, height: int, name: str) -> None:
        limit = self._data.max_image_megapixels
        if width * height > limit * 1e6:
            detail = f"{name} has {width} x {height} pixels, more than data.max_image_megapixels={limit:g}"
            raise BadImage("an oversized image", detail)

    def _extracted(self, content: bytes, name: str) -> ImageRef:
        header = open_image(content, name)
        self._check_size(*header.size, name)
        digest = digest_of(content)
        extension = "jpg" if header.format in ("JPEG", "MPO") else str(header.format).lower()
        image = ImageRef(digest, str(self._store / digest[:2] / f"{digest}.{extension}"))
        if self._intact(image.path) is None:
            _write(Path(image.path), content)
        return image

    def _intact(self, path: str) -> ImageFacts | None:
        """The facts of an extracted file, unless it is missing or corrupt."""
        with suppress(BadImage):
            facts = self._facts(path)
            return facts if facts.digest == Path(path).stem else None
        return None

    def _downloaded(self, url: str) -> ImageRef:
        """A failure that is skipped is remembered, too, so that all ranks and a resumed run skip the same rows."""
        if not self._data.image_urls:
            raise DataError(
                f"data.path: has an image at a URL ({shown_url(url)}). Set data.image_urls=true to download such"
                " images, or data.images=ignore to read the text alone"
            )
        skips = self._data.on_bad_row == "skip"
        note = self._store / "urls" / f"{digest_of(url.encode(errors='replace'))}.json"
        with suppress(OSError, ValueError):
            outcome = json.loads(note.read_bytes())
            if "error" in outcome and skips:
                raise BadImage(*outcome["error"])
            if "file" in outcome and (facts := self._intact(path := str(self._store / outcome["file"]))):
                self._check_size(facts.width, facts.height, shown_url(url))
                return ImageRef(facts.digest, path)
        try:
            content = download_image(url)
            open_image(content, shown_url(url))
        except BadImage as error:
            if skips:
                _write(note, json.dumps({"error": error.args}).encode())
            raise
        image = self._extracted(content, shown_url(url))
        _write(note, json.dumps({"file": os.path.relpath(image.path, self._store)}).encode())
        return image


def expand_home(path: str) -> str:
    """`os.path.expanduser`, which raises for a user name with a NUL or half a character."""
    with suppress(ValueError):
        return os.path.expanduser(path)
    return path


def _from_base64(text: str) -> bytes:
    encoded = unquote(text.partition(",")[2]) if text.startswith("data:") else text
    try:
        return base64.b64decode(encoded + "==", altchars="-_")  # the padding is often missing
    except ValueError:
        raise BadImage("a corrupt image", f"{text!r:.40} is not valid base64") from None


def _write(path: Path, content: bytes) -> None:
    """Atomic, and safe when several processes write the same file."""
    aside = path.with_name(f".{path.name}.{os.urandom(4).hex()}.tmp")
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        aside.write_bytes(content)
        aside.replace(path)
    except OSError as error:
        with suppress(OSError):
            aside.unlink()
        raise DataError(
            f"cannot extract images to {path.parent}: {error}; set data.cache_dir or $RLHF_CACHE to a writable"
            " directory with free space"
        ) from error
