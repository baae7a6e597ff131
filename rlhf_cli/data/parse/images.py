"""Put the images of a row into its messages, from an `images` column or from content parts."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from itertools import islice
from pathlib import Path
from typing import Any

from rlhf_cli.data import rows
from rlhf_cli.data.images import PLACEHOLDER, BadImage, ImagePath, ImageRef
from rlhf_cli.data.parse.blocks import media_kind
from rlhf_cli.data.parse.literals import decoded
from rlhf_cli.data.parse.media_mentions import is_media_part, media_mentions
from rlhf_cli.data.parse.messages import is_conversation
from rlhf_cli.data.read.image_files import MISSING, ImageFiles
from rlhf_cli.data.read.image_sources import WEB, image_source, looks_like_media, looks_like_video_or_audio
from rlhf_cli.data.read.streams import Rows
from rlhf_cli.data.rows import Message, PlacedImage, RowError, images_in

IMAGE_COLUMNS = ("images", "image")
OTHER_MEDIA = {"videos": "video", "video": "video", "audios": "audio", "audio": "audio"}
LOOKAHEAD_ROWS = 1000
MISMATCH = "images and placeholders differ in number"
IN_RESPONSE = "an image in a response"
IGNORE = "data.images=ignore reads the text alone"


@dataclass(frozen=True)
class Slot(ImageRef):
    """The place of an image from the row's column. `index` is the position in that column, if the part gives one."""

    digest: str = ""
    path: str = ""
    index: int | None = None


class FileImages:
    """Tells whether the image column of a file holds images, so that a mistyped one is not taken for other text.

    Args:
        read_again: Starts to read the file's rows.
    """

    def __init__(self, files: ImageFiles, read_again: Callable[[], Rows]):
        self.files = files
        self._read_again = read_again
        self._has_seen_one = False

    def are_images(self, sources: Sequence[str | bytes], folder: Path) -> bool:
        """Whether the values of a cell are meant as images."""
        self._has_seen_one = self._has_seen_one or any(self.files.is_image(source, folder) for source in sources)
        return self._has_seen_one or self._starts_with_one

    @cached_property
    def _starts_with_one(self) -> bool:
        for row in islice(self._read_again(), LOOKAHEAD_ROWS):
            if isinstance(row, rows.Row):
                cells = (
                    row.values[column] for column, name in _media_columns(tuple(row.values)) if name in IMAGE_COLUMNS
                )
                sources = (image_source(entry) for cell in cells for entry in _entries(cell))
                if any(source and self.files.is_image(source, row.folder) for source in sources):
                    return True
        return False


class RowImages:
    """The images of one row.

    Attributes:
        found: Those that have been read so far.
        has_media: Whether the row refers to an image, a video or audio, usable or not.
        read_columns: The columns that are meant for images.
    """

    def __init__(self, file: FileImages, row: rows.Row):
        self._file = file
        self._row = row
        self._has_parts = False
        self._mentions: list[tuple[str, Any]] = []
        self.found: dict[str | bytes, ImageRef] = {}
        self.has_media = False
        self.read_columns: list[str] = []

    def of_part(self, part: Mapping[str, Any]) -> ImageRef:
        """Return the image of a content part, or a `Slot` if it has none of its own. Raises RowError."""
        self.has_media = True
        self._has_parts = True
        if isinstance(text := part.get("text"), str) and text.strip() not in ("", PLACEHOLDER):
            raise self._error("text in an image part", f"got {text!r:.60}; give it a part of its own, or remove it")
        source = image_source(part)
        if source is None:
            return Slot(index=part["index"] if isinstance(part.get("index"), int) else None)
        return self._find(source)

    def note_messages(self, messages: Any) -> None:
        """Remember the media in a field of raw messages; `attach` checks that all of it was read."""
        self._mentions += media_mentions(messages)

    def attach(self, parsed: rows.ParsedRow) -> tuple[rows.ParsedRow, dict[str, Any]]:
        """Return the row with its images in place, and its raw values with absolute paths for them. Raises RowError."""
        attached = self._attached(parsed)
        self._reject_unread()  # last, since the other errors say more
        return attached

    def _attached(self, parsed: rows.ParsedRow) -> tuple[rows.ParsedRow, dict[str, Any]]:
        values = self._row.values
        columns = _media_columns(tuple(values))
        if not (columns or self._has_parts):
            return parsed, values
        self._reject_other_media(columns)
        prompt = parsed.messages if isinstance(parsed, rows.DialogueRow) else getattr(parsed, "prompt", None)
        has_slots = any(isinstance(image, Slot) for image in images_in(prompt))
        listed = self._listed([column for column, name in columns if name in IMAGE_COLUMNS], has_slots)
        if not self.has_media:
            return parsed, values
        if prompt is None:
            advice = f"images need a conversation or a prompt, without data.row_format; {IGNORE}"
            raise self._error("an image in plain or labelled text", advice)
        images, *others = listed.values() or [[]]
        if any(other != images for other in others):
            raise self._error("two columns of images", f"{' and '.join(listed)} differ; put all images into one")
        own = _entries(values.get("rejected_images"))  # of ms-swift
        if own and isinstance(parsed, rows.PairRow) and all(own != _entries(values[column]) for column in listed):
            raise self._error("other images for the rejected side", "remove `rejected_images`; both sides share theirs")
        placed = self._placed(prompt, _responses(parsed), images)
        paths = {column: _as_paths(values[column], found) for column, found in listed.items()}
        changes: dict[str, Any] = {"messages" if isinstance(parsed, rows.DialogueRow) else "prompt": placed}
        changes["columns"] = {name: self._with_paths(value) for name, value in parsed.columns.items()} | paths
        return replace(parsed, **changes), {name: self._with_paths(value) for name, value in values.items()} | paths

    def _find(self, source: str | bytes, advice: str = "") -> ImageRef:
        """`advice` is for a missing file."""
        if source not in self.found:
            try:
                self.found[source] = self._file.files.find(source, self._row.folder)
            except BadImage as error:
                reason, detail = error.args
                raise self._error(reason, detail + advice if reason == MISSING else detail) from None
        return self.found[source]

    def _error(self, reason: str, detail: str) -> RowError:
        return RowError(self._row.source, reason, detail)

    def _reject_unread(self) -> None:
        for key, value in self._mentions:
            is_part = is_media_part(value)
            if any(self._is_unread(entry, is_part) for entry in ([value] if is_part else _entries(value))):
                self.has_media = True
                advice = f"only images are supported, as parts of a user message or in a column `images`; {IGNORE}"
                raise self._error("media that would not be read", f"found as {key!r}; {advice}")

    def _is_unread(self, entry: Any, is_part: bool) -> bool:
        """Whether a content part, or the value of a key, is media other than the images of the row."""
        files = self._file.files
        source = image_source(entry)
        if source is None and is_part and not entry.get("text"):  # it may mark the place of an image
            rest = [value for key, value in entry.items() if key not in ("mime_type", "mimeType")]
            return not self.found or media_kind(entry) != "image" or looks_like_media(rest)
        if source is None:
            return looks_like_media(entry)
        if source in self.found:
            return False
        if self.found and not (isinstance(source, str) and WEB.match(source)):
            with suppress(BadImage):  # another spelling of one that was read is fine
                return files.find(source, self._row.folder) not in self.found.values()
        return is_part or looks_like_media(entry) or files.is_image(source, self._row.folder)

    def _reject_other_media(self, columns: Sequence[tuple[str, str]]) -> None:
        for column, name in columns:
            if name in OTHER_MEDIA and any(map(looks_like_video_or_audio, _entries(self._row.values[column]))):
                self.has_media = True
                raise self._error(f"{OTHER_MEDIA[name]} is not supported", f"the column {column!r} has some; {IGNORE}")

    def _listed(self, columns: Sequence[str], is_needed: bool) -> dict[str, list[ImageRef]]:
        """The images of each column that has some."""
        listed = {}
        for column in columns:
            entries = _entries(self._row.values[column])
            sources = [source for source in map(image_source, entries) if source]
            if not entries:
                self.read_columns.append(column)
            elif is_needed or self._is_meant(column, entries, sources):
                self.has_media = True
                self.read_columns.append(column)
                if len(sources) < len(entries):
                    raise self._error(f"field {column!r} has an entry that is not an image", f"got {entries!r:.80}")
                listed[column] = [self._find(source, advice=f"; {IGNORE}") for source in sources]
        return listed

    def _is_meant(self, column: str, entries: list[Any], sources: Sequence[str | bytes]) -> bool:
        """Whether a cell is meant to hold images, even in a form that cannot be read."""
        files = self._file.files
        if column == "images" and files.is_column_named:
            return True
        return self._file.are_images(sources, self._row.folder) or files.holds_image(entries, self._row.folder)

    def _placed(
        self, messages: tuple[Message, ...], responses: Sequence[Message], images: list[ImageRef]
    ) -> tuple[Message, ...]:
        """The messages with the images of the column in their slots and placeholders."""
        others = [*responses, *(message for message in messages if message.role == "assistant")]
        only_prompts = "only the prompt may have images, and all responses to it must share them"
        if images_in(others):
            raise self._error(IN_RESPONSE, only_prompts)
        messages = tuple(message if message.role == "assistant" else _with_slots(message) for message in messages)
        present = images_in(messages)
        slots = [image for image in present if isinstance(image, Slot)]
        if present and not slots and set(images) <= set(present):  # the column repeats the parts
            return messages
        if len(slots) < len(images) and any(PLACEHOLDER in message.content for message in others):
            raise self._error(IN_RESPONSE, only_prompts)
        if not present:
            return self._in_front(messages, images)
        if len(slots) != len(images):
            detail = f"{len(images)} in the column `images`, but {len(slots)} marked by {PLACEHOLDER} or an empty part"
            raise self._error(MISMATCH, detail)
        if any(slot.index not in (None, number) for number, slot in enumerate(slots)):
            raise self._error("image parts out of order", "their `index` must count from 0 through the conversation")
        remaining = iter(images)
        return tuple(_filled(message, remaining) for message in messages)

    def _in_front(self, messages: tuple[Message, ...], images: list[ImageRef]) -> tuple[Message, ...]:
        first = next((number for number, message in enumerate(messages) if message.role == "user"), None)
        if first is None:
            raise self._error("images without a user message", f"add one, or mark their places with {PLACEHOLDER}")
        asked = messages[first]._replace(images=tuple(PlacedImage(0, image) for image in images))
        return (*messages[:first], asked, *messages[first + 1 :])

    def _with_paths(self, value: Any) -> Any:
        """A raw value in which the image parts that were read have absolute paths."""
        if isinstance(value, list):
            return [self._with_paths(item) for item in value]
        if not isinstance(value, dict):
            return value
        if not is_conversation([value]):
            return {key: self._with_paths(item) for key, item in value.items()}
        lists = {key: value[key] for key in ("content", "value", "parts", "images") if isinstance(value.get(key), list)}
        return value | {key: [self._part_with_path(part, key) for part in parts] for key, parts in lists.items()}

    def _part_with_path(self, part: Any, key: str) -> Any:
        image = self.found.get(image_source(part) or "")
        if image is not None and key == "images":
            return ImagePath(image)
        if image is not None and isinstance(part, dict) and media_kind(part) == "image":
            return {"type": "image", "path": ImagePath(image)}
        if image is not None and isinstance(part, dict) and part.get("image"):
            return part | {"image": ImagePath(image)}
        if isinstance(part, dict) and isinstance(part.get("content"), list):  # the result of a tool
            return part | {"content": [self._part_with_path(inner, key) for inner in part["content"]]}
        return part


@lru_cache(maxsize=256)
def _media_columns(columns: tuple[str, ...]) -> list[tuple[str, str]]:
    """Each column for images, video or audio, with its standard spelling."""
    names = ((column, str(column).strip().lower()) for column in columns)
    return [(column, name) for column, name in names if name in IMAGE_COLUMNS or name in OTHER_MEDIA]


def _entries(value: Any) -> list[Any]:
    """The entries of a column that holds one value or a list, perhaps as text, without the empty ones."""
    value = decoded(value)
    return [entry for entry in (value if isinstance(value, list) else [value]) if not _is_empty(entry)]


def _is_empty(entry: Any) -> bool:
    if isinstance(entry, dict):
        return all(map(_is_empty, entry.values()))
    return entry is None or entry != entry or (isinstance(entry, str) and not entry.strip())


def _as_paths(value: Any, images: Sequence[ImageRef]) -> ImagePath | list[ImagePath]:
    paths = [ImagePath(image) for image in images]
    is_list = isinstance(value, list) or len(paths) > 1 or (isinstance(value, str) and value.rstrip().endswith("]"))
    return paths if is_list else paths[0]


def _responses(row: rows.ParsedRow) -> list[Message]:
    """The messages of all sides of a comparison."""
    sides = (row.chosen, row.rejected) if isinstance(row, rows.PairRow) else getattr(row, "responses", ())
    return [message for side in sides for message in ([Message("assistant", side)] if isinstance(side, str) else side)]


def _with_slots(message: Message) -> Message:
    """The message with a slot in place of each placeholder in its text."""
    if PLACEHOLDER not in message.content:
        return message
    content = ""
    images = []
    for part in message.parts:
        if isinstance(part, ImageRef):
            images.append(PlacedImage(len(content), part))
            continue
        *before, rest = part.split(PLACEHOLDER)
        for text in before:
            content += text
            images.append(PlacedImage(len(content), Slot()))
        content += rest
    return message._replace(content=content, images=tuple(images))


def _filled(message: Message, images: Iterator[ImageRef]) -> Message:
    placed = (PlacedImage(at, next(images) if isinstance(image, Slot) else image) for at, image in message.images)
    return message._replace(images=tuple(placed))
