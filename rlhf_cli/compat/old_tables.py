"""Resume a run on tables that releases before 0.7.0 read differently."""

from __future__ import annotations

import ast
import json
import re
from contextlib import suppress
from itertools import islice
from pathlib import Path

from rlhf_cli.common.notices import notify
from rlhf_cli.data.parse.fields import ALIASES
from rlhf_cli.data.parse.layouts import standard_row
from rlhf_cli.data.prepare.record import Record
from rlhf_cli.data.read.sources import open_eval_sources, open_sources, read_rows
from rlhf_cli.data.read.streams import file_type
from rlhf_cli.data.read.tables import ARROW_JSON
from rlhf_cli.data.rows import TOOLS, Row
from rlhf_cli.options.schema import PromptDataConfig, RlConfig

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


def report_changed_cells(config: RlConfig, old: Record) -> None:
    """Warn that a comparison of a cell with text, which was always false in release 0.6.0, may now be true."""
    columns = sorted({name for source in old.sources for name in source.get("cell_types", ())})
    has_code = config.environment.is_enabled or any(source.type == "function" for source in config.reward.sources)
    is_from_0_7 = str(old.parser).endswith("/5")
    if columns and has_code and not is_from_0_7 and config.data.cell_types == "auto":
        notify(
            "scoring_changed",
            f"a table's cells ({', '.join(columns)}) now equal both their text and their value. If your code compares"
            " a number or a boolean with text, its rewards change from here on; repeat the run in a new run_dir",
        )
