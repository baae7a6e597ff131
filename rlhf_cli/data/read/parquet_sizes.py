"""Estimate the decoded size of Parquet rows before decoding them.

A file stores a repeated value once, so its own sizes can be far below those in memory.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pyarrow
import pyarrow.compute
import pyarrow.parquet

from rlhf_cli.data.read.streams import MEGABYTE

LARGE_ROW_BYTES = 1 << 16  # such rows gain nothing from batches, and their dictionaries are costly to inspect


def rows_within(num_bytes: int, file: Path, metadata: Any, group_number: int) -> int:
    """Return how many rows of a row group fit into `num_bytes`, at least one."""
    group = metadata.row_group(group_number)
    num_rows = max(group.num_rows, 1)
    row_bytes: int = group.total_byte_size // num_rows
    if row_bytes > LARGE_ROW_BYTES:
        return 1
    for index in range(group.num_columns):
        chunk = group.column(index)
        longest = 0
        if chunk.physical_type == "FIXED_LEN_BYTE_ARRAY":
            longest = metadata.schema.column(index).length
        elif "DELTA_BYTE_ARRAY" in chunk.encodings:  # a value may repeat the one before it
            longest = chunk.total_uncompressed_size
        elif chunk.physical_type == "BYTE_ARRAY" and any("DICTIONARY" in name for name in chunk.encodings):
            longest = chunk.total_uncompressed_size
            if longest * chunk.num_values > num_bytes // group.num_columns:  # otherwise, even this bound fits
                longest = _longest_entry(file, metadata, group_number, index) or longest
        row_bytes += longest * chunk.num_values // num_rows
    return max(1, num_bytes // max(row_bytes, 1))


def _longest_entry(file: Path, metadata: Any, group_number: int, column: int) -> int | None:
    """Return the bytes of the longest value in a column's dictionary, or None if its first row does not bring it."""
    settings = {"metadata": metadata, "read_dictionary": [column], "buffer_size": MEGABYTE, "pre_buffer": False}
    with pyarrow.parquet.ParquetFile(file, **settings) as table:
        path = metadata.schema.column(column).path
        try:
            values = next(table.iter_batches(1, [group_number], [path], use_threads=False)).column(0)
        except StopIteration, pyarrow.ArrowException:  # reading the rows reports a corrupt file
            return None
    while pyarrow.types.is_nested(values.type):
        values = values.field(0) if pyarrow.types.is_struct(values.type) else values.values
    if not pyarrow.types.is_dictionary(values.type):
        return None
    longest: int | None = pyarrow.compute.max(pyarrow.compute.binary_length(values.dictionary)).as_py()
    return longest
