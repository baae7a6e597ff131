"""Tell which subset or benchmark a row belongs to, from its file and its columns."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import groupby, takewhile
from operator import itemgetter
from typing import TYPE_CHECKING, Any

from rlhf_cli.data.parse.fields import as_text
from rlhf_cli.options.schema.env_texts import public

if TYPE_CHECKING:  # it imports numpy, which the CLI process avoids
    from rlhf_cli.data.prompts.sequence import Prompt

BENCHMARK_COLUMN = "benchmark"  # files of responses have it, so that a later stage knows a row's first file
SUBSET_COLUMNS = ("subset", "category", "domain", "data_source")
MAX_SUBSETS = 100  # a column with more values identifies rows
NO_SUBSET = "(none)"

Columns = Mapping[str, Any]


def label_in(columns: Columns, name: str) -> str:
    """A row's value of a subset column; "" if it has none."""
    return (as_text(columns.get(name)) or "").strip()


def dividing_column(
    rows: Iterable[Columns], names: Sequence[str] = SUBSET_COLUMNS, most: int = MAX_SUBSETS
) -> str | None:
    """The first of these columns that has several values, and at most `most`."""
    labels: dict[str, set[str]] = {name: set() for name in names}
    for columns in rows:
        for name, seen in labels.items():
            if len(seen) <= most:
                seen.add(label_in(columns, name))
    return next((name for name, seen in labels.items() if 1 < len(seen) <= most), None)


class Benchmarks:
    """Each entry of `data.path` is a benchmark, unless a subset column divides it, or its rows name their own.

    Args:
        rows: The entry and the columns of each row, in order.
    """

    def __init__(self, rows: Iterable[tuple[str, Columns]]):
        self._columns = {path: dividing_column(row for _, row in own) for path, own in groupby(rows, itemgetter(0))}

    def name(self, path: str, columns: Columns) -> str:
        if own := label_in(columns, BENCHMARK_COLUMN):
            return own
        column = self._columns[path]
        if column is None:
            return str(public(path))
        label = label_in(columns, column) or NO_SUBSET
        return label if len(self._columns) == 1 else f"{public(path)}:{label}"


def prompt_benchmarks(prompts: Sequence[Prompt], infos: Sequence[Mapping[str, Any]]) -> list[str]:
    """The benchmark of each prompt. `infos` describes the entries of `data.path`."""
    benchmarks = Benchmarks((infos[prompt.entry]["path"], prompt.columns) for prompt in prompts)
    return [benchmarks.name(infos[prompt.entry]["path"], prompt.columns) for prompt in prompts]


def with_benchmark(row: dict[str, Any], name: str) -> dict[str, Any]:
    """A row of a result file with its benchmark. A value that came with the data stays as it is."""
    return row if row.get(BENCHMARK_COLUMN) else row | {BENCHMARK_COLUMN: name}


def without_common_folder(names: Sequence[str]) -> list[str]:
    """Shorten paths for display, by the folders that all begin with."""
    folders = zip(*(name.rstrip("/").split("/")[:-1] for name in names), strict=False)
    num_common = len(list(takewhile(lambda level: len(set(level)) == 1, folders)))
    return [name.split("/", num_common)[-1] for name in names]
