"""The images of a cached dataset.

A cache entry holds only the digests of its images, so it stays valid when the data moves. Where the files are now is
found by a survey of the rows at each start, which also extracts embedded images again if they were deleted.
"""

from __future__ import annotations

import os
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from hashlib import blake2b
from pathlib import Path
from typing import Any, NamedTuple, overload

import numpy as np

from rlhf_cli.data.images import ImageRef, Images, ImageTokens
from rlhf_cli.data.parse.images import IGNORE, IMAGE_COLUMNS
from rlhf_cli.data.prepare import cache
from rlhf_cli.data.prepare.examples import parsed_rows
from rlhf_cli.data.read.sources import Source, open_eval_sources, open_sources
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema.data import LearningSourceConfig, SourceConfig, TokenSourceConfig

DIGEST = np.dtype("S32")  # hexadecimal
COLUMNS = ("image_digests", "image_offsets")
TEXT_ONLY = "text-only"  # a file in an entry whose data is known to have no images


class FoundMedia(Exception):
    """Data that was taken for text has an image, a video or audio."""


class Survey(NamedTuple):
    """The images of a dataset.

    Attributes:
        digest: Of their contents in row order, and of the faults of the rows that cannot be used.
        places: The sorted digests (N,) with the `starts` and `ends` (N,) of their paths in `paths` (bytes,); empty
            without a usable image.
    """

    digest: str
    places: cache.Columns


@contextmanager
def watching(sources: Sequence[Source], on_media: Callable[[Source, Images, str], None]) -> Iterator[None]:
    for source in sources:
        source.on_media = on_media
    try:
        yield
    finally:
        for source in sources:
            source.on_media = None


def raise_found_media(source: Source, images: Images, fault: str) -> None:
    raise FoundMedia


def has_media(data: SourceConfig) -> bool:
    """Whether any row refers to an image, a video or audio. The rows after it are not read."""
    if data.images != "auto":
        return False
    try:
        held_out = open_eval_sources(data) if isinstance(data, LearningSourceConfig) else []
        for sources in (open_sources(data, data.path), held_out):
            with watching(sources, raise_found_media):
                for _ in parsed_rows(data, sources, getattr(data, "row_format", None)):
                    pass
    except FoundMedia:
        return True
    except DataError:  # it is reported when the data is prepared
        return False
    return False


def mark_text_only(entry: Path, infos: Sequence[dict[str, Any]]) -> None:
    """Spare later starts the survey, unless an unused image column may name files that are not there yet."""
    if any(name.strip().lower() in IMAGE_COLUMNS for info in infos for name in info.get("other_columns", ())):
        return
    with suppress(OSError):  # a read-only cache costs a survey at each start
        (entry / TEXT_ONLY).touch(exist_ok=False)


def survey_images(data: TokenSourceConfig, *sides: Sequence[Source]) -> Survey | None:
    """Read all rows without tokenizing them. Returns None if none refers to an image, a video or audio."""
    digest = blake2b(digest_size=16)
    nothing = digest.hexdigest()
    digests = bytearray()
    paths = bytearray()
    offsets = array("q", [0])

    def add(source: Source, images: Images, fault: str) -> None:
        digest.update(repr((source.key, source.number, source.stats.rows, images, fault)).encode())
        for image in images:
            digests.extend(image.digest.encode())
            paths.extend(os.fsencode(image.path))
            offsets.append(len(paths))

    for sources in sides:
        with watching(sources, add):
            for _ in parsed_rows(data, sources, getattr(data, "row_format", None)):
                pass
    if digest.hexdigest() == nothing:
        return None
    places = _stored_places(cache.image_store(data), digests, paths, np.array(offsets)) if digests else {}
    return Survey(digest.hexdigest(), places)


def _stored_places(store: Path, digests: bytearray, paths: bytearray, offsets: np.ndarray) -> cache.Columns:
    """The table is memory-mapped, so that the ranks of a node share it."""
    name = blake2b(digests, digest_size=16)
    name.update(paths)
    entry = store / f"paths-{name.hexdigest()}"
    if (found := cache.load_entry(entry)) is None:
        distinct, first = np.unique(np.frombuffer(digests, DIGEST), return_index=True)
        columns = {"digests": distinct.view(np.uint8), "starts": offsets[first], "ends": offsets[first + 1]}
        with cache.new_entry(entry) as (folder, _):
            cache.append_columns(folder / "places", columns | {"paths": np.frombuffer(paths, np.uint8)})
        found = cache.require_entry(entry)
    return found[1]["places"]


def require_processor(processor: ImageTokens | None, source: str) -> ImageTokens:
    if processor is None:
        raise DataError(
            f"{source}: has images, which are not supported here. Only data.path and data.eval_path may have some,"
            " with a pretrained model that reads them. data.images=ignore (for PTX, ppo.ptx.data.images=ignore) reads"
            " the text alone"
        )
    return processor


def reject_unread_images(data: SourceConfig, infos: Sequence[dict[str, Any]], processor: ImageTokens | None) -> None:
    """Raise DataError if a model that reads images would get a row without the one that it names."""
    unread = next(filter(None, (info.get("unread_image") for info in infos)), None)
    if unread and data.strict and data.images == "auto" and processor is not None and processor.reserved_ids():
        raise DataError(f"{unread} has an image that is not read; name it with data.columns.images=COLUMN. {IGNORE}")


def image_columns(images: Iterable[Images]) -> cache.Columns:
    """The columns of a cache entry for the images of each sequence or group."""
    digests = ["".join(image.digest for image in own).encode() for own in images]
    ends = np.cumsum([len(own) for own in digests])
    return dict(zip(COLUMNS, (np.frombuffer(b"".join(digests), np.uint8), ends), strict=True))


def image_table(columns: cache.Columns, survey: Survey | None) -> ImageTable | None:
    """The images of the sequences or groups of an entry; None if they have none."""
    if "image_offsets" not in columns:
        return None
    if survey is None or not survey.places:
        raise DataError("the images in data.path are gone since the data was tokenized; restore them")
    offsets = columns["image_offsets"]
    return ImageTable(columns["image_digests"], offsets, survey.places) if offsets[-1] > offsets[0] else None


@dataclass(frozen=True, eq=False)
class ImageTable(Sequence[Images]):
    """The images of N sequences or groups: `offsets` (N + 1,) into the bytes of `digests`. `places`: see `Survey`."""

    digests: np.ndarray
    offsets: np.ndarray
    places: cache.Columns

    def __len__(self) -> int:
        return len(self.offsets) - 1

    @overload
    def __getitem__(self, index: int) -> Images: ...

    @overload
    def __getitem__(self, index: slice) -> Sequence[Images]: ...

    def __getitem__(self, index: Any) -> Any:
        found = range(len(self))[index]
        if isinstance(found, int):
            return tuple(map(self._image, self.digests[self.offsets[found] : self.offsets[found + 1]].view(DIGEST)))
        if found.step != 1 or not found:
            return [self[number] for number in found]
        return replace(self, offsets=self.offsets[found.start : found.stop + 1])

    def _image(self, digest: bytes) -> ImageRef:
        known = self.places["digests"].view(DIGEST)
        at = int(np.searchsorted(known, digest))
        if at == len(known) or known[at] != digest:
            raise DataError("an image in data.path has changed since the data was tokenized; restore it")
        path = self.places["paths"][self.places["starts"][at] : self.places["ends"][at]]
        return ImageRef(digest.decode(), os.fsdecode(path.tobytes()))
