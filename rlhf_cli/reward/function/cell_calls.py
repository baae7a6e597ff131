"""Call a reward function with the cells of a table as both text and values; see `common/user_code/cells.py`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from types import CodeType
from typing import Any

from rlhf_cli.common.notices import notify
from rlhf_cli.common.user_code.cell_booleans import boolean_for
from rlhf_cli.common.user_code.cell_uses import adapt_math_verify
from rlhf_cli.common.user_code.cells import (
    CELLS,
    BooleanCell,
    Cell,
    as_value,
    make_cell,
    map_cells,
    take_computed_columns,
    take_conflicts,
    with_cells,
)
from rlhf_cli.data.rows import RowColumns, original_row
from rlhf_cli.errors import RunFailed
from rlhf_cli.reward.source import ScoredText

Call = Callable[[Sequence[ScoredText]], Any]


class _MeaningChanged(RunFailed):
    """A call with text computed with a cell, so its result may differ from that with the column's type."""


class CellCaller:
    """Passes cells in their column's type, and as text once the function has shown that it needs strings.

    Args:
        takes: Tells whether the function gets a column.
    """

    def __init__(self, who: str, code: CodeType | None, takes: Callable[[str], bool]):
        self._who = who
        self._code = code
        self._takes = takes
        self._switched_by: RunFailed | None = None  # the error since which the function gets text

    @property
    def _gets_text(self) -> bool:
        return self._switched_by is not None

    def call(self, call: Call, texts: Sequence[ScoredText]) -> Any:
        """Return the result of the call, and warn once of each column in which text and value conflict."""
        if not any(CELLS in original_row(text.columns) for text in texts):
            return call(texts)
        adapt_math_verify(self._code)
        try:
            return self._call_once(call, texts)
        except _MeaningChanged:
            raise
        except RunFailed as error:
            cause = error.__cause__
            message = str(error)
            if not self._gets_text and _may_need_text(cause) and any(map(self._has_values, texts)):
                try:
                    return self._switch_to_text(call, texts, error)
                except RunFailed as second:
                    self._switched_by = None
                    if isinstance(second, _MeaningChanged):
                        raise
                    if repr(second.__cause__) != repr(cause):
                        message += f". With cells as text, it raised {second.__cause__!r:.200}"
            taken = ", ".join(sorted({name for text in texts for name in self._cells(text)}))
            if not taken or not isinstance(cause, TypeError | ValueError | AttributeError | KeyError | AssertionError):
                raise
            advice = f"If the cause is the type of a table's cell ({taken}), set data.cell_types"
            raise type(error)(f"{message}. {advice}") from cause

    def _switch_to_text(self, call: Call, texts: Sequence[ScoredText], error: RunFailed) -> Any:
        self._switched_by = error
        cause = error.__cause__
        result = self._call_once(call, texts)
        notify(
            "cell_conflict",
            f"{self._who} raised {cause!r:.200}, so it was called again with the table's cells as text, and gets text"
            " from now on. If it keeps state, it saw these responses twice. To pass text from the start, set"
            " data.cell_types=text",
            subject=self._who,
        )
        return result

    def _call_once(self, call: Call, texts: Sequence[ScoredText]) -> Any:
        try:
            result = call([self._with_cells(text) for text in texts])
        finally:
            conflicts = take_conflicts()
            computed = take_computed_columns()
        if self._switched_by is not None and (changed := _typed_columns(computed, texts)):
            raise _MeaningChanged(
                f"{self._switched_by}. With the table's cells as text, it uses {', '.join(changed)} in a condition,"
                " a sum, a product or a comparison, where text gives another result. If it expects text, set"
                " data.cell_types=text; otherwise, correct that error"
            ) from self._switched_by.__cause__
        for column, warning in conflicts.items():
            notify("cell_conflict", warning, subject=column)
        return map_cells(result, as_value)

    def _cells(self, text: ScoredText) -> dict[str, str]:
        return {name: cell for name, cell in original_row(text.columns).get(CELLS, {}).items() if self._takes(name)}

    def _has_values(self, text: ScoredText) -> bool:
        has_converted_cell = any(not isinstance(text.columns.get(name), str) for name in self._cells(text))
        return has_converted_cell or text.episode is not None

    def _with_cells(self, text: ScoredText) -> ScoredText:
        cells = self._cells(text)
        columns = with_cells(text.columns, cells, self._convert, self._gets_text)
        row = with_cells(original_row(text.columns), cells, self._convert, self._gets_text)
        episode = text.episode and text.episode._replace(attributes=map_cells(text.episode.attributes, self._convert))
        return replace(text, columns=RowColumns(columns, row), episode=episode)

    def _convert(self, cell: Cell) -> Any:
        if self._gets_text:
            return make_cell(cell.column, cell.text, is_text=True)
        return boolean_for(self._code, cell) if type(cell) is BooleanCell else cell


def _typed_columns(names: set[str], texts: Sequence[ScoredText]) -> list[str]:
    rows = [{**original_row(text.columns), **text.columns} for text in texts]
    return sorted(name for name in names if any(not isinstance(row.get(name, ""), str) for row in rows))


def _may_need_text(error: BaseException | None) -> bool:
    if isinstance(error, KeyError):
        return any(isinstance(key, Cell | bool | None) for key in error.args)
    if isinstance(error, AttributeError):
        return isinstance(error.obj, bool | None) and hasattr(str, error.name or "")
    return isinstance(error, TypeError)
