"""Give the columns of a file the names in `data.columns`."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from rlhf_cli.data.read.folders import Warn
from rlhf_cli.data.read.streams import Rows
from rlhf_cli.data.rows import RowError
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema.data import WEIGHT, SourceConfig, TrainingSourceConfig

Find = Callable[[str], tuple[str, set[str]] | None]  # from a column to an entry that has it, and all its columns


def mapped_rows(rows: Rows, name: str, columns: Mapping[str, str], data: SourceConfig, warn: Warn, find: Find) -> Rows:
    """Apply `data.columns` to one file, as far as its first row has the columns. Later rows may lack optional ones.

    Raises DataError for a column that no file has, or that only later rows have.
    """
    missing: dict[str, str] | None = None
    for row in rows:
        if isinstance(row, RowError):
            yield row
            continue
        values = with_inner_fields(row.values, columns)
        found = {ours: own for ours, theirs in columns.items() if (own := spelling(theirs, values)) in values}
        if missing is None:
            if WEIGHT in found and not isinstance(data, TrainingSourceConfig):
                warn("data.columns.weight: weights the loss only in SFT, rm, DPO and KTO; here it is a column")
            missing = {ours: theirs for ours, theirs in columns.items() if ours not in found}
            for ours, theirs in missing.items():
                if (other := find(theirs)) is None:
                    problem = f"{row.source} has no column {theirs!r}; its columns are {', '.join(values)}"
                    raise DataError(f"data.columns: {problem}")
                path, names = other
                if _may_be_misnamed(ours, folded(values), names):
                    warn(f"data.columns.{ours}={theirs} applies to {path}, but not to {name}, which lacks that column")
        if late := missing.keys() & found.keys():
            raise DataError(
                f"data.columns: {row.source} has the column {found[min(late)]!r}; add it to the first row too"
            )
        replaced = {*found.values(), *(ours for ours in columns if ours not in missing)}
        others = {column: value for column, value in values.items() if column not in replaced}
        if WEIGHT in missing and data.has_row_weights:
            others[WEIGHT] = 1.0
        yield row._replace(values=others | {ours: values[own] for ours, own in found.items()})


def with_inner_fields(values: dict[str, Any], columns: Mapping[str, str]) -> dict[str, Any]:
    """Add the fields that are named like "reward_model.ground_truth" as columns."""
    for theirs in columns.values():
        column, _, inner = theirs.partition(".")
        if theirs not in values and isinstance(values.get(column), dict) and inner in values[column]:
            values = values | {theirs: values[column][inner]}
    return values


def _may_be_misnamed(ours: str, names: set[str], others: set[str]) -> bool:
    """Whether a file that lacks a mapped column has the layout of one that has it, and no substitute for the column."""
    has_substitute = ours in names and ours not in others
    return not has_substitute and 2 * len(names & others) >= len(others)


def folded(values: Mapping[str, Any]) -> set[str]:
    return {name.strip().lower() for name in values}


def spelling(name: str, values: Mapping[str, Any]) -> str:
    """Return the row's own spelling of a column name, which may differ in case and surrounding spaces."""
    if name in values:
        return name
    return next((column for column in values if column.strip().lower() == name.strip().lower()), name)
