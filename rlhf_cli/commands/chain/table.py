"""The parts that the closing tables of a chain's run and of its dry run share."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence

from rlhf_cli.commands.report.results import duration
from rlhf_cli.common.notices import Notice
from rlhf_cli.common.wrapping import aligned, print_wrapped
from rlhf_cli.errors import message

NONE = "-"
MAX_KINDS = 3  # of warnings that get a sentence, so that the summary of five stages takes at most 20 lines


def print_summary(rows: Sequence[Sequence[str]], lines: Sequence[str]) -> None:
    """Print a table, whose first row is its head, and then the lines."""
    print(flush=True)
    for row in aligned(zip(*rows, strict=True)):
        print(message(row))
    print_wrapped("\n".join(["", *map(message, lines)]))


def time_cell(seconds: float | None) -> str:
    return (duration(seconds) or NONE).replace("\u00a0", " ")


def count_cell(warnings: Sequence[Notice]) -> str:
    return str(len(warnings) or NONE)


def warning_lines(by_stage: Mapping[str, Sequence[Notice]]) -> Iterator[str]:
    """Summarize each kind of warning once, after its stages. Those of earlier stages come first."""
    stages: dict[tuple[str, str], dict[str, None]] = defaultdict(dict)
    for stage, warnings in by_stage.items():
        for warning in warnings:
            stages[warning.name, warning.kind.summary][stage] = None
    kinds = list(stages)
    for code, summary in kinds[:MAX_KINDS]:
        yield f"{', '.join(stages[code, summary])}: {summary or code}"
    if others := [code for code, _ in kinds[MAX_KINDS:]]:
        yield f"other warnings: {', '.join(others)}"
