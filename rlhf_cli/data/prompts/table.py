"""The file of a dataset's prompts: encoded rows, their tokens, and an index at the end."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any
from weakref import WeakValueDictionary

import numpy as np

from rlhf_cli.data import rows
from rlhf_cli.data.images import without_paths
from rlhf_cli.data.parse.fields import find_column
from rlhf_cli.data.parse.samples import is_sample
from rlhf_cli.data.prepare.held_out import CELLS_FIELD, cell_digests
from rlhf_cli.data.prompts.encoding import decode, decode_row, encode, encode_row
from rlhf_cli.data.prompts.mapped import MappedFile, ScratchFile
from rlhf_cli.data.prompts.sequence import Prompt, Reply

TOKEN = np.dtype("<i4")
# One item for each parsed row. Positions are in bytes. A row that was dropped while tokenizing has no tokens.
INDEX = np.dtype(
    [
        ("original_start", "<i8"),
        ("original_end", "<i8"),
        ("row_start", "<i8"),
        ("row_end", "<i8"),
        ("token_start", "<i8"),
        ("num_tokens", "<i4"),
        ("is_cut", "?"),  # from a document, which is the original row of many prompts
        ("digest", "<u8"),
        ("source", "<i4"),  # among the entries of data.path, followed by those of data.eval_path
        ("has_images", "?"),
        ("columns", "<u8"),  # a digest of those that can make two problems of one prompt
        ("label", "<u8"),  # of its response or answer, or else of its columns
        CELLS_FIELD,
    ]
)
COUNT_BYTES = 8  # the file ends with the number of rows


class StoredPrompts:
    """A `PromptTable` in a file. entry: the cache entry that holds the file, if any."""

    def __init__(self, file: MappedFile, entry: Path | None = None):
        self.file = file
        self.entry = entry
        count = int.from_bytes(file.buffer[-COUNT_BYTES:], "little")
        self.index = np.frombuffer(file.buffer, INDEX, count, len(file.buffer) - COUNT_BYTES - count * INDEX.itemsize)
        self.lengths = self.index["num_tokens"]
        self.has_images = self.index["has_images"]
        # Generation and reward sources recognize the responses to one prompt by the identity of these objects.
        self._token_ids = WeakValueDictionary[int, np.ndarray]()
        self._columns = WeakValueDictionary[int, Mapping[str, Any]]()
        self._reader = _RowReader(file)
        self._last: Prompt | None = None

    def prompt(self, row_number: int) -> Prompt:
        if (last := self._last) is not None and last.row_number == row_number:
            return last
        row, token_ids = self._reader.read(self.index[row_number])
        token_ids = self._token_ids.setdefault(row_number, token_ids)
        columns = self._columns.setdefault(row_number, row.columns)
        messages = None if isinstance(row, rows.TextRow) else row.messages
        text = row.text if isinstance(row, rows.TextRow) else rows.plain_prompt(row.messages)
        entry = int(self.index["source"][row_number])
        prompt = Prompt(token_ids, messages, text, columns, row.source, row_number, entry=entry)
        self._last = prompt
        return prompt


class PromptWriter:
    """Writes the file: first all rows, then their tokens."""

    def __init__(self) -> None:
        self._file = ScratchFile()
        self._index = bytearray()
        self._original: Mapping[str, Any] | None = None
        self._original_span = (0, 0)

    @property
    def index(self) -> np.ndarray:
        return np.frombuffer(self._index, INDEX)

    def add(self, row: rows.TrainingRow, digest: int, source: int, token_ids: np.ndarray | None) -> None:
        """Append a row, with its tokens if it was cut from a document."""
        original = rows.original_row(row.columns)
        if original is not self._original:
            self._original = original
            self._original_span = self._file.append(encode(dict(original), row.source))
        row_start, row_end = self._file.append(encode_row(row))
        num_tokens = 0
        if token_ids is not None:
            self._file.append(token_ids.astype(TOKEN).tobytes())
            num_tokens = len(token_ids)
        has_images = isinstance(row, rows.DialogueRow) and bool(rows.images_in(row.messages))
        positions = (*self._original_span, row_start, row_end, row_end)
        item = (*positions, num_tokens, token_ids is not None, digest, source, has_images)
        self._index += np.array((*item, *_column_digests(row.columns)), INDEX).tobytes()

    def read(self, row_numbers: np.ndarray) -> Iterator[tuple[int, rows.TrainingRow, np.ndarray]]:
        """Yield each row number with its row and its tokens."""
        if len(row_numbers):
            reader = _RowReader(self._file.mapped())
            index = self.index
            for number in map(int, row_numbers):
                yield number, *reader.read(index[number])

    def replace_row(self, row_number: int, row: rows.TrainingRow) -> None:
        self.index[["row_start", "row_end"]][row_number] = self._file.append(encode_row(row))

    def set_tokens(self, columns: Mapping[str, Any]) -> None:
        """Copy the tokens from the memory-mapped columns of a token cache entry, which are empty if no row fits."""
        self.index["num_tokens"] = 0
        if columns:
            assert columns["input_ids"].dtype == TOKEN
            offsets = columns["offsets"]
            self.index["token_start"][columns["row_numbers"]] = self._file.size + offsets[:-1] * TOKEN.itemsize
            self.index["num_tokens"][columns["row_numbers"]] = np.diff(offsets)
            self._file.append_file(Path(columns["input_ids"].filename))

    def finish(self) -> StoredPrompts:
        self._file.append(bytes(self._index))
        self._file.append(len(self.index).to_bytes(COUNT_BYTES, "little"))
        return StoredPrompts(self._file.mapped())


def _column_digests(columns: Mapping[str, Any]) -> tuple[int, int, list[int]]:
    """Return the last three fields of INDEX. The columns of a row with responses describe those, not its problem."""
    original = rows.original_row(columns)
    reply = next((value for value in columns.values() if isinstance(value, Reply)), None)
    kept = {name: value for name, value in columns.items() if value is not None and value is not reply}
    others = rows.text_digest(repr(sorted(without_paths(kept).items())))
    response_columns = {find_column(original, field) for field in ("response", "chosen", "responses")} - {None}
    response_columns -= columns.keys() - {"answer"}  # which the parser has left to the rewards
    has_responses = response_columns != {"answer"} and bool(response_columns or reply is not None)
    problem = 0 if has_responses or is_sample(columns) else rows.text_digest(repr((others, reply)))
    return problem, others if reply is None else rows.text_digest(reply), cell_digests(kept)


class _RowReader:
    def __init__(self, file: MappedFile):
        self._file = file
        self._documents: dict[int, Mapping[str, Any]] = {}

    def read(self, item: np.void) -> tuple[rows.TrainingRow, np.ndarray]:
        """The row and the tokens of an item of the index."""
        start, end, row_start, row_end, token_start, num_tokens, is_cut, *_ = item.item()
        original = self._documents.get(start) or decode(self._file.read(start, end))
        if is_cut:
            self._documents[start] = original
        tokens = self._file.read(token_start, token_start + num_tokens * TOKEN.itemsize)
        return decode_row(self._file.read(row_start, row_end), original), np.frombuffer(tokens, TOKEN).copy()
