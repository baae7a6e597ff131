"""The charts of the page as PNG files: `rlhf report figures=DIR`."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

from rlhf_cli.errors import DataError
from rlhf_cli.options.schema.reward import unique_names
from rlhf_cli.reporting.plots import Chart, write_png

NAME_CHARS = 80


def write_figures(charts: Sequence[tuple[str, Chart]], folder: Path) -> None:
    """Write each chart, given with the heading of its group, under its title. Raises DataError if that fails."""
    titles = (f"{heading} {chart.title}".lower() for heading, chart in charts)
    names = ["_".join(re.findall(r"\w+", title, re.ASCII))[:NAME_CHARS] for title in titles]
    try:
        folder.mkdir(parents=True, exist_ok=True)
        for name, (_, chart) in zip(unique_names([None] * len(names), names), charts, strict=True):
            write_png(chart, folder / f"{name}.png")
    except OSError as error:
        raise DataError(f"figures={folder} cannot be written ({error.strerror}); choose another directory") from None
