"""Stop a run whose code has so far got a table's numbers as both text and values, until the user chooses one."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from rlhf_cli.data.parse.cells import BOOLEANS, DECIMALS, MIXED, NUMBERS
from rlhf_cli.errors import ConfigError, Problem
from rlhf_cli.reward.function.source import FunctionSource
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.run.session import Run


def had_untyped_cells(run: Run[Any]) -> bool:
    return bool(read_manifest(run.run_dir).get("conventions", {}).get("has_untyped_cells"))


def require_cell_types(run: Run[Any], infos: Sequence[Mapping[str, Any]], sources: Sequence[object] = ()) -> None:
    """Raise ConfigError if either type would silently change what such a run's code computes.

    Args:
        infos: The statistics of its data.
        sources: Its reward sources.
    """
    if run.config.data.cell_types != "auto" or not had_untyped_cells(run):
        return
    environment = getattr(run.config, "environment", None)
    gets_rows = environment is not None and (environment.factory or environment.agent)
    functions = [source for source in sources if isinstance(source, FunctionSource)]
    columns = {
        name
        for info in infos
        for name, kind in info.get("cell_types", {}).items()
        if kind in (BOOLEANS, NUMBERS, DECIMALS, MIXED)
        and (gets_rows or any(function.takes_column(name) for function in functions))
    }
    if columns:
        problem = f"your code has so far got the cells of {', '.join(sorted(columns))} as both text and values"
        advice = "set data.cell_types=text if it expects strings, or data.cell_types=typed for numbers and booleans"
        raise ConfigError(Problem("data.cell_types", f"{problem}, and now gets only one. To resume, {advice}"))
