"""Resume a run on tables that releases before 0.7.0 read differently."""

from __future__ import annotations

import ast
import json
import re
from contextlib import suppress
from itertools import islice
from pathlib import Path

from rlhf_cli.data.parse.fields import ALIASES
from rlhf_cli.data.parse.layouts import standard_row
from rlhf_cli.data.read.sources import open_eval_sources, open_sources, read_rows
from rlhf_cli.data.read.streams import file_type
from rlhf_cli.data.read.tables import ARROW_JSON
from rlhf_cli.data.rows import TOOLS, Row
from rlhf_cli.options.schema import PromptDataConfig

LIST_IN_CELL = re.compile(r"""\s*\[\s*\{\s*['"](role|content|from|value|human|tool_calls|reasoning_content)['"]\s*:""")


def has_misread_rows(data: PromptDataConfig) -> bool:
    """Return whether a conversation or the tools of some row were read as text, or with other content."""
    for source in (*open_sources(data, data.path), *open_eval_sources(data)):
        if any(map(_has_json_column, source.files)):
            return True
        for raw in islice(read_rows(source, data.columns), data.limit):
            row = standard_row(data, raw)
            if not (isinstance(raw, Row) and isinstance(row, Row)):
                continue
            has_other_tools = TOOLS in raw.values and raw.values[TOOLS] != row.values.get(TOOLS)
            if has_other_tools or not all(_was_decoded(row, column, text) for column, text in row.decoded):
                return True
    return False


def _has_json_column(file: Path) -> bool:
    import pyarrow.parquet

    return file_type(file) == ".parquet" and ARROW_JSON in str(list(map(str, pyarrow.parquet.read_schema(file).types)))


def _was_decoded(row: Row, column: str, text: str) -> bool:
    if LIST_IN_CELL.match(text) and (row.storage == "table" or column in ALIASES["messages"]):
        for parse in (json.loads, ast.literal_eval):
            with suppress(ValueError, SyntaxError):
                return bool(parse(text.strip()) == row.values.get(column))
    return False
