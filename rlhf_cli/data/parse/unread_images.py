"""Find what a row says about images outside the columns and parts that are read."""

from __future__ import annotations

import base64
import re
from pathlib import Path

from rlhf_cli.data import rows
from rlhf_cli.data.parse.images import IMAGE_COLUMNS
from rlhf_cli.data.parse.literals import decoded
from rlhf_cli.data.parse.media_mentions import IGNORED_PREFIX
from rlhf_cli.data.read.image_files import ImageFiles
from rlhf_cli.data.read.image_sources import BASE64, EXTENSION, image_source, looks_like_image

IMAGE_NAME = re.compile(r"image|img", re.IGNORECASE)
PLACEHOLDERS = {"bbox": "<bbox>", "ref": "<ref-object>"}  # which ms-swift fills from these keys of `objects`


def unread_image_column(row: rows.ParsedRow, files: ImageFiles, folder: Path) -> str | None:
    """Return an unused column whose value is an image, or the path of one, if the row has no images."""
    prompt = row.messages if isinstance(row, rows.DialogueRow) else getattr(row, "prompt", None)
    for column, value in row.columns.items():
        is_listed = isinstance(value, str) and value.startswith("[") and EXTENSION.search(value)
        value = decoded(value) if is_listed else value
        source = image_source(value[0] if isinstance(value, list) and value else value)
        is_exempt = column.strip().lower() in IMAGE_COLUMNS or column.startswith(IGNORED_PREFIX)
        if source and not is_exempt and _is_image(column, source, files, folder):
            return None if rows.images_in(prompt) else column
    return None


def _is_image(column: str, source: str | bytes, files: ImageFiles, folder: Path) -> bool:
    if isinstance(source, bytes):
        return bool(BASE64.match(base64.b64encode(source[:48]).decode()))
    if IMAGE_NAME.search(column) and looks_like_image(source):
        return True
    if EXTENSION.fullmatch(source[source.rfind(".") :]):  # a sentence may end with the name of a file, too
        return len(source.split()) == 1 or files.holds_image(source, folder)
    return source.startswith("data:image/")


def reject_unfilled_boxes(row: rows.Row) -> None:
    """Raise RowError for a grounding row of ms-swift. Beside `</bbox>`, `<bbox>` is a tag."""
    objects = row.values.get("objects")
    text = str([value for value in row.values.values() if isinstance(value, str | list)]) if objects else ""
    for key, mark in PLACEHOLDERS.items():
        if mark in text and mark.replace("<", "</") not in text and key in str(objects):
            raise rows.RowError(row.source, f"an unfilled {mark}", "write the values of `objects` into the text")
