"""Find columns and reference answers in the row of a scored response."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import Any

from rlhf_cli.data.parse.cells import CELLS, as_written
from rlhf_cli.data.parse.fields import ALIASES, find_column
from rlhf_cli.data.parse.images import IMAGE_COLUMNS
from rlhf_cli.data.parse.media_mentions import IGNORED_PREFIX
from rlhf_cli.data.prepare.prompts import REFERENCE, Reply
from rlhf_cli.data.read.image_sources import image_source, looks_like_image
from rlhf_cli.data.rows import RowColumns, original_row
from rlhf_cli.errors import DataError
from rlhf_cli.reward.source import ScoredText, describe_text

VERL_REFERENCE = "reward_model.ground_truth"
# Final answers come before worked solutions.
REFERENCE_COLUMNS = (REFERENCE, "answer", "ground_truth", VERL_REFERENCE, "solution")
# In a file of responses: `reference` is the assistant's message of the prompt's row, which another column outranks.
IS_REPLY = "reference_is_response"


def all_columns(text: ScoredText) -> dict[str, Any]:
    """Every column of the row, including those that its format reads.

    A response that was read from the file is omitted. In a column `answer` it would be its own reference.
    """
    row = dict(original_row(text.columns))
    row.pop(CELLS, None)
    if text.response_ids is None:
        for field in ("response", "responses", "chosen", "rejected"):
            row.pop(find_column(row, field) or "", None)
    return row | dict(text.columns)


def column_of(text: ScoredText, name: str) -> Any:
    """The value of a column, or None. A dotted name is a field of the objects in a column.

    The assistant's message that was removed from a prompt row is also found under every usual name of a response.
    """
    columns = all_columns(text)
    if name in columns:
        return columns[name]
    reply = columns.get(REFERENCE)
    if isinstance(reply, Reply) and name in ALIASES["response"]:
        return reply
    value: Any = columns
    for part in name.split("."):
        value = value.get(part) if isinstance(value, Mapping) else None
    return value


def extra_columns(text: ScoredText) -> Mapping[str, Any]:
    """The columns that the row's format does not read. A numeric answer in a prompt row is one of them, as a number."""
    row = original_row(text.columns)
    name = find_column(row, "response")
    if name is None or text.response_ids is None or not isinstance(row[name], int | float):
        return text.columns
    return {column: value for column, value in text.columns.items() if not isinstance(value, Reply)} | {name: row[name]}


def columns_of(texts: Sequence[ScoredText]) -> dict[str, list[Any]]:
    """The extra columns as lists, with None where a row lacks one."""
    rows = [extra_columns(text) for text in texts]
    names = dict.fromkeys(name for row in rows for name in row)
    return {name: [row.get(name) for row in rows] for name in names}


def reference_columns(configured: str) -> tuple[str, ...]:
    """The columns in which a source looks for its reference, given its option `reference`."""
    return REFERENCE_COLUMNS if configured == REFERENCE else (configured,)


def find_reference(text: ScoredText, configured: str = REFERENCE) -> tuple[str, Any] | None:
    """The name and value of the row's reference answer, or None.

    The assistant's message in a prompt row is the last resort: it may be any model's attempt at the answer.
    """
    named = {name: value for name, value in all_columns(text).items() if not isinstance(value, Reply)}
    for candidate in (ScoredText("", "", named), text):
        for name in reference_columns(configured):
            value = column_of(candidate, name)
            if value is not None and value != "":
                return name, value
    return None


def reference_text(text: ScoredText, index: int, configured: str, source: str, prefer_reply: bool = False) -> str:
    """The row's reference as a string. Raises DataError if it is missing, or neither a string nor a number.

    With `prefer_reply`, the assistant's message in a prompt row comes before the columns with final answers.
    """
    if prefer_reply and isinstance(reply := text.columns.get(configured), Reply):
        return reply
    name, value = find_reference(text, configured) or (configured, column_of(text, configured))
    value = as_written(text.columns, name, value)
    if isinstance(value, list | tuple) and len(value) == 1:
        value = value[0]
    if isinstance(value, str | int | float):
        return as_text(value)
    if name in text.columns:
        problem = f"the column holds {value!r:.60}"
    else:
        problem = f"its columns are {', '.join(text.columns) or '(none)'}"
    raise DataError(
        f"reward source {source!r} needs a string or number in the column {name!r} for {describe_text(text, index)};"
        f" {problem}. Set the source's `reference` to the column with the reference, or select its rows with `where`"
    )


def columns_to_store(text: ScoredText) -> dict[str, Any]:
    """The row's extra columns for a file of responses, in which every source finds the reference that it had here."""
    columns = with_ignored_images(text) | cells_to_store(text)
    name, _ = find_reference(text) or (REFERENCE, None)
    if isinstance(columns.get(REFERENCE), Reply) and name != REFERENCE and name.partition(".")[0] in columns:
        columns[IS_REPLY] = True
    return columns


def cells_to_store(text: ScoredText) -> dict[str, Any]:
    """Return the column with which a reward source gets the same cells from a result file as from its table."""
    texts = original_row(text.columns).get(CELLS)
    return {CELLS: texts} if texts else {}


def with_ignored_images(text: ScoredText) -> dict[str, Any]:
    """The row's extra columns. One with images that were not read is renamed, or the next stage would read them."""
    if text.images:
        return dict(text.columns)
    return {IGNORED_PREFIX + name if _has_images(name, value) else name: value for name, value in text.columns.items()}


def _has_images(column: str, value: Any) -> bool:
    """Whether the reader could take this cell for images, wherever its file is."""
    return str(column).strip().lower() in IMAGE_COLUMNS and _holds_image(value)


def _holds_image(value: Any) -> bool:
    if isinstance(value, dict):
        return _holds_image(image_source(value))
    if isinstance(value, list):
        return any(map(_holds_image, value))
    return isinstance(value, str | bytes) and (
        looks_like_image(value) or (os.path.isabs(value) and os.path.isfile(value))
    )


def restored_columns(columns: Mapping[str, Any]) -> Mapping[str, Any]:
    """The inverse of `columns_to_store`."""
    names = {name: str(name).removeprefix(IGNORED_PREFIX) for name in columns if str(name).startswith(IGNORED_PREFIX)}
    if names := {name: own for name, own in names.items() if own not in columns and _has_images(own, columns[name])}:
        columns = RowColumns({names.get(name, name): value for name, value in columns.items()}, original_row(columns))
    if columns.get(IS_REPLY) is not True or not isinstance(columns.get(REFERENCE), str):
        return columns
    return RowColumns({**columns, REFERENCE: Reply(columns[REFERENCE])}, original_row(columns))


def as_text(value: Any) -> Any:
    """A number as a string (18.0 becomes "18"); any other value unchanged."""
    if isinstance(value, float) and value.is_integer():
        return str(int(value))
    return str(value) if isinstance(value, int | float) else value
