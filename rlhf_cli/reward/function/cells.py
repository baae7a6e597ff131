"""Call a reward function with the cells of a table as both text and values; see `user_code/cells.py`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from rlhf_cli.data.rows import RowColumns, original_row
from rlhf_cli.errors import RunFailed
from rlhf_cli.notices import notify
from rlhf_cli.reward.source import ScoredText
from rlhf_cli.user_code.cells import CELLS, Cell, CellList, ValueCell, as_value, map_cells, take_conflicts, with_cells

Call = Callable[[Sequence[ScoredText]], Any]
Convert = Callable[[Cell], Any]


def call_with_cells(call: Call, texts: Sequence[ScoredText], convert: Convert, takes: Callable[[str], bool]) -> Any:
    """Return the result of the call, and warn once of each column in which text and value conflict.

    Args:
        takes: Tells whether the function gets a column.
    """
    if not any(CELLS in original_row(text.columns) for text in texts):
        return call(texts)
    try:
        result = _call_until_accepted(call, texts, convert, takes)
    except RunFailed as error:
        taken = {name for text in texts for name in original_row(text.columns).get(CELLS, ()) if takes(name)}
        if not taken or not isinstance(error.__cause__, TypeError | ValueError | AttributeError):
            raise
        advice = f"If the cause is the type of a table's cell ({', '.join(sorted(taken))}), set data.cell_types"
        raise type(error)(f"{error}. {advice}") from error.__cause__
    finally:
        conflicts = take_conflicts()
    for column, warning in conflicts.items():
        notify("cell_conflict", warning, subject=column)
    return map_cells(result, as_value)


def _call_until_accepted(
    call: Call, texts: Sequence[ScoredText], convert: Convert, takes: Callable[[str], bool]
) -> Any:
    """Call again with text for a cell that a dict lacks as a key, and with values if a library rejects strings."""

    def text_as_key(cell: Cell) -> Any:
        return cell.chosen(cell.text, "as a key") if cell.column == key.column else convert(cell)

    def plain_value(cell: Cell) -> Any:
        given = convert(cell)
        return cell.chosen(cell.value, "after a TypeError") if type(given) is ValueCell else given

    try:
        return call([_with_cells(text, convert, takes) for text in texts])
    except RunFailed as error:
        cause = error.__cause__
        key: Any = cause.args[0] if isinstance(cause, KeyError) and cause.args else None
        take_conflicts()
        if type(key) is ValueCell and convert(key) is key:
            return _call_until_accepted(call, texts, text_as_key, takes)
        if isinstance(cause, TypeError):
            with suppress(RunFailed):
                return call([_with_cells(text, plain_value, takes) for text in texts])
        raise


def _with_cells(text: ScoredText, convert: Convert, takes: Callable[[str], bool]) -> ScoredText:
    row = original_row(text.columns)
    cells = {name: cell for name, cell in row.get(CELLS, {}).items() if takes(name)}
    columns = RowColumns(with_cells(text.columns, cells, convert), with_cells(row, cells, convert))
    episode = text.episode and text.episode._replace(attributes=map_cells(text.episode.attributes, convert))
    return replace(text, columns=columns, episode=episode)


def as_columns(columns: dict[str, list[Any]]) -> dict[str, Any]:
    """Return the function's columns, with a `CellList` for each that has numbers or booleans from a table."""
    return {name: CellList(values) if ValueCell in map(type, values) else values for name, values in columns.items()}
