"""Find the user code that gets a table's booleans in another form than in release 0.7.0."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from rlhf_cli.common.user_code.cell_booleans import needs_plain_booleans
from rlhf_cli.common.user_code.cell_uses import had_plain_booleans
from rlhf_cli.common.user_code.cells import CELLS
from rlhf_cli.data.rows import original_row
from rlhf_cli.reward.function.source import FunctionSource
from rlhf_cli.reward.rewards import Rewards


def has_corrected_booleans(rewards: Rewards, rows: Iterable[Mapping[str, Any]], has_episode_code: bool = False) -> bool:
    """Return whether scores may differ from those of release 0.7.0.

    Args:
        rows: The `columns` of all prompts or scored texts. They are read only if there is user code.
        has_episode_code: An environment or an agent gets the rows. It runs in another process, so any boolean counts.
    """
    functions = [source for source in rewards.sources if isinstance(source, FunctionSource)]
    if not (functions or has_episode_code):
        return False
    columns = set()
    for row in rows:
        values = {**original_row(row), **row}
        columns |= {name for name in original_row(row).get(CELLS, ()) if isinstance(values.get(name), bool)}
    if has_episode_code:
        return bool(columns)
    return any(
        needs_plain_booleans(source.code, column) != had_plain_booleans(source.code)
        for source in functions
        for column in filter(source.takes_column, columns)
    )
